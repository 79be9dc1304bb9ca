"""CI has no Verifpal, but it can check that the mutants still fit their models."""

from __future__ import annotations

from models.cases import all_cases


def test_each_mutant_changes_its_model_and_names_existing_queries() -> None:
    cases = list(all_cases())
    assert len({case.text for case in cases}) == len(cases) > 0
    for case in cases:
        assert set(case.breaks) <= set(case.queries), case.title
