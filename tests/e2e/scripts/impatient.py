"""Patches that shorten waits. The fork server imports them, and cannot import a test module."""

from everstep.elastic.config.health import HealthConfig


def warn_at_once():
    HealthConfig.slow_user_code_seconds = 0.0


def retry_once():
    HealthConfig.data_retry_seconds = 0.0
