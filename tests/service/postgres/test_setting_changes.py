"""Which settings a statement is found to change."""

import pytest

from ciphermq.service.postgres.setting_changes import UNKNOWN, SettingChanges

STATEMENTS = {
    "UPDATE t\nSET a = 1": None,
    "INSERT INTO t VALUES (1) ON CONFLICT (a) DO UPDATE SET a = 2": None,
    "SELECT 1; -- why\n SET SESSION App.Tenant TO 5": "app.tenant",
    'SET LOCAL "app.user" = 1': "app.user",
    "SET TIME ZONE 'UTC'": "timezone",
    "SET ROLE reader": "role",
    "SELECT pg_catalog.set_config('app.a', $1, true)": "app.a",
    "SELECT set_config($1, $2, true)": UNKNOWN,
    "SET CONSTRAINTS ALL DEFERRED": UNKNOWN,
    "SET SESSION AUTHORIZATION reader": UNKNOWN,
    "SET TRANSACTION READ ONLY": UNKNOWN,
    "RESET ALL": UNKNOWN,
    "SELECT 1 INTO TEMP scratch": UNKNOWN,
    "UPDATE pg_settings SET setting = '1' WHERE name = 'x'": UNKNOWN,
}


@pytest.mark.parametrize(("sql", "name"), STATEMENTS.items())
def test_a_change_is_found_directly_and_through_functions(sql, name):
    expected = {name} - {None}
    assert SettingChanges().of(sql).settings == expected
    for source in (sql, f"BEGIN IF x THEN {sql}; END IF; END", f"BEGIN EXECUTE $q$ {sql}$q$; END"):
        for is_trigger in (False, True):
            changes = SettingChanges([("Outer", "SELECT f()", is_trigger), ("f", source, False)])
            assert changes.of('SELECT "Outer"()').settings == expected
            assert changes.of("SELECT 1").settings == (expected if is_trigger else set())


@pytest.mark.parametrize("sql", ["", "DO $$ BEGIN END $$", "SELECT 1; EXECUTE p", "DECLARE c"])
def test_a_statement_that_hides_its_work_is_unknown(sql):
    assert SettingChanges().of(sql).settings == {UNKNOWN}


@pytest.mark.parametrize(
    ("source", "is_opaque"),
    [
        ("DECLARE q text := '\n SET LOCAL app.a = %L'; BEGIN EXECUTE format(q, t); END", True),
        ("BEGIN x := 1; EXECUTE format('%s', q); END", True),
        ("BEGIN RETURN QUERY EXECUTE q; END", True),
        ("BEGIN EXECUTE format('INSERT INTO %I VALUES (1)', t); END", False),
        ("BEGIN RAISE EXCEPTION 'Set a name, or we cannot execute it'; END", False),
    ],
)
def test_a_trigger_that_hides_its_statements_is_named(source, is_opaque):
    assert SettingChanges([("f", source, True)]).opaque == "f" * is_opaque


@pytest.mark.parametrize(
    "source",
    [
        "DECLARE q text := 'SET LOCAL app.a = 1'; BEGIN EXECUTE 'SELECT 1; ' || q; END",
        r"BEGIN EXECUTE E'SELECT 1;\nSET app.a=1'; END",
    ],
)
def test_a_change_in_any_literal_is_found(source):
    assert SettingChanges([("f", source, False)]).of("SELECT f()").settings == {"app.a"}
