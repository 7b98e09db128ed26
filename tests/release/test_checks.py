"""What the release check and the soak select, and that every test belongs to a tier."""

import itertools
import re
import tomllib
from collections import Counter

from tests.release.checks import KUBELETS, release_checks
from tests.release.commands import ROOT
from tests.release.real_nodes import PROMISES, RELEASE_TESTS
from tests.release.searches import SEARCHES
from tests.support.selection import SANITIZER_TESTS, SUITE_OF_FILE, SUITES, suite_of


def commands(version="0.8.0", commit="0123abcd"):
    return {check.name: " ".join(check.command) for check in release_checks(version, commit)}


def recipes_of(target):
    """Return the recipe of a make target, with those of the test targets that it runs."""
    recipe = re.search(rf"(?m)^{target}:.*\n((?:\t.*\n)+)", (ROOT / "Makefile").read_text())[1]
    parts = re.findall(r"(?<= )test[\w-]*(?= |$)", " ".join(re.findall(r"\$\(MAKE\).*", recipe)))
    return recipe + "".join(map(recipes_of, parts))


def test_every_test_is_in_a_suite_that_exactly_one_tier_runs():
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
    markers = [re.match(r"\w+", line)[0] for line in settings["markers"]]
    files = ["tests/test_any.py", SANITIZER_TESTS, *SUITE_OF_FILE]
    tests = [min(RELEASE_TESTS), *(f"{path}::test_any" for path in files)]
    reached = set()
    for test, count in itertools.product(tests, range(len(markers) + 1)):
        for chosen in itertools.combinations(markers, count):
            earlier_cases = Counter()
            reached |= {suite_of(f"{test}[{case}]", chosen, earlier_cases) for case in range(2)}
    assert reached == set(SUITES)

    ci = recipes_of("test-ci").replace("--quick", "--suite=quick")
    soak = [" ".join(search.command(["input"], 1)) for search in SEARCHES if search.name != "without-c"]
    assert sorted(re.findall(r"--suite=([\w-]+)", " ".join([ci, *commands().values(), *soak]))) == sorted(
        SUITES
    )


def test_only_the_folder_that_the_soak_names_is_left_out_of_the_collection():
    ignored = [
        f"{path.parent.relative_to(ROOT)}/{line}"
        for path in ROOT.glob("tests/**/conftest.py")
        for line in re.findall(r".*(?:collect_ignore|ignore_collect).*", path.read_text())
    ]
    assert ignored == ['tests/deploy/collect_ignore = ["real_kubelets"]']
    assert next(search for search in SEARCHES if search.name == "kubelets").inputs() == [KUBELETS]


def test_only_the_first_case_of_a_listed_test_that_ci_leaves_out_is_in_the_release_check():
    earlier_cases, test = Counter(), min(RELEASE_TESTS)
    cases = [{"e2e", "nightly", "feature"}, {"e2e", "nightly"}, {"e2e", "nightly"}]
    suites = [suite_of(f"{test}@group", markers, earlier_cases) for markers in cases]
    assert suites == ["features", "real-nodes", "other-real-nodes"]


def test_each_guarantee_has_a_test_on_real_nodes():
    assert list(PROMISES) == re.findall(r"(?m)^## (.*)", (ROOT / "docs/guarantees.md").read_text())
    assert all(PROMISES.values())


def test_listed_tests_exist():
    named = re.findall(r"tests/\S+", " ".join(commands().values()))
    for test in [*named, *RELEASE_TESTS, *SUITE_OF_FILE]:
        path, _, function = test.partition("::")
        assert (ROOT / path).exists(), test
        assert not function or f"def {function}(" in (ROOT / path).read_text(), test


def test_seeds_depend_on_the_version_and_not_on_the_commit():
    before = commands("0.8.0.dev0", "aaaaaaaa")
    assert {name: it.replace("aaaaaaaa", "0123abcd") for name, it in before.items()} == commands("0.8.0")
    changed = {name for name, command in commands("0.9.0").items() if command != commands("0.8.0")[name]}
    assert changed == {"seeds", "properties", "fuzz", "mutants"}


def test_budgets_add_up_to_two_hours():
    assert sum(check.budget_minutes for check in release_checks("0.8.0", "0123abcd")) == 120
