from tests.stock.conftest import stock

__all__ = ["stock"]
