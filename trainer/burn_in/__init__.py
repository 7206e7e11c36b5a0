"""Tests a GPU before it trains."""
