"""Tests in one process share databases and Django's settings, but inherit no leftovers."""

from __future__ import annotations

from django.db import connections

from support.sql.databases import django_connection, empty_database


def test_a_database_loses_all_its_schemas_before_it_is_used_again():
    with empty_database() as first:
        first.execute('CREATE SCHEMA "Other jobs"; CREATE TABLE "Other jobs".jobs (id integer)')
    with empty_database() as second:
        assert second.name == first.name
        assert second.rows("SELECT schemaname FROM pg_stat_user_tables") == []
        assert second.rows("SELECT current_schema()") == [("public",)]


def test_a_test_keeps_its_django_aliases_and_finds_none_of_an_earlier_test(monkeypatch):
    aliases = []
    for phase in ("test_a[a b] (call)", "test_b (setup)", "test_b (call)"):
        monkeypatch.setenv("PYTEST_CURRENT_TEST", phase)
        aliases.append(django_connection("postgresql://").alias)
    assert list(connections) == ["default", *aliases[1:]]
