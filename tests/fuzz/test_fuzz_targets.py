"""Every target works without the fuzzer: on its starting inputs, and on mutations of them."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from fuzz import inputs
from fuzz.outcome import check, check_traced
from fuzz.target import covered, load, names, needs

pytestmark = pytest.mark.extended


@pytest.mark.filterwarnings("ignore::UserWarning")  # of `cryptography`, about odd certificates
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.needs(*needs(name))] if needs(name) else [])
        for name in names()
    ],
)
def test_a_target_accepts_its_starting_inputs_and_survives_mutations(name: str) -> None:
    assert covered(name)
    # The suite's other threads and its garbage count as CPU time too.
    target = replace(load(name), max_cpu=120)
    seeds = list(target.seeds())
    assert seeds
    for seed in seeds:
        assert len(seed) <= target.max_length
        target.run(seed)
    for number in range(target.mutations):
        random = Random(number)
        data = inputs.mutate(random.choice(seeds), random)[: target.max_length]
        finding = (check if number % 8 else check_traced)(target, data)
        assert finding is None, f"{finding.report}\nThe input: {data!r}"
