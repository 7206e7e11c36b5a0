"""Loads what a start needs later, at a time when the process would otherwise only wait."""

from __future__ import annotations

from importlib import import_module

from everstep.elastic.config.device_rules import load_rules


def load_ahead(*, has_etcd: bool) -> None:
    """Make the slow imports of a start, and parse the shipped health rules."""
    import_module("everstep.trainer.launch.starting.prepare")
    load_rules()
    if has_etcd:
        import_module("everstep.elastic.store.etcd")
        import_module("everstep.elastic.launch.serve")
