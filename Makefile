# Every target works on a fresh machine: it makes .venv and installs what it needs first.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin

SEED ?= 42
SEEDS ?= 0..300
MINUTES ?= 60
FUZZ_SECONDS ?= 120
C_FILES = $(filter-out $(shell grep -v '^\#' .clang-format-ignore),$(shell git ls-files '*.c' '*.h'))
VALKEY := $(VENV)/valkey/bin/valkey-server

.PHONY: demo test test-ci test-release test-sample test-processes test-stories test-features test-kubernetes tools test-python test-in-venv check cross-compile docs lock bench sim sweep soak soak-retry mutants fuzz compat proto wheels modules valkey valkey90 helm redis8 kubernetes coredns clean

# What is installed stands in constraints.txt, so a package that comes out tomorrow changes nothing here.
PIP_INSTALL := $(BIN)/pip install --quiet --disable-pip-version-check --constraint constraints.txt

# Keeps a working environment. Otherwise checks $(PYTHON) before it creates anything, because pip's error for an old
# Python names no version. `venv` does not replace the links to an earlier interpreter, so they are removed first.
PYTHON_MIN := 3.14
CHECK_VERSION := -c 'import sys; sys.exit(sys.version_info < tuple(map(int, "$(PYTHON_MIN)".split("."))))'
define CREATE_VENV
@if [ -x $(BIN)/pip ] && $(BIN)/python $(CHECK_VERSION) 2>/dev/null; then :; \
elif $(PYTHON) $(CHECK_VERSION) 2>/dev/null; then rm -f $(BIN)/python $(BIN)/python3* && $(PYTHON) -m venv $(VENV); \
else \
	found=$$($(PYTHON) --version 2>&1) || found="not installed"; \
	echo "error: Azimuth needs Python $(PYTHON_MIN) or newer, but $(PYTHON) is $$found." >&2; \
	echo "Install a newer Python and name it, for example: make $(or $(MAKECMDGOALS),demo) PYTHON=python$(PYTHON_MIN)" >&2; \
	exit 1; \
fi
endef

$(VENV)/.installed: pyproject.toml constraints.txt setup.py cluster/native/build.py $(wildcard cluster/native/*/*.[ch])
	$(CREATE_VENV)
	$(PIP_INSTALL) setuptools cffi
	$(PIP_INSTALL) --no-build-isolation --editable .
	@# pip does this for a wheel. Where Python writes no byte code, every node would compile its source again.
	@$(BIN)/python -m compileall -q cluster cli
	@$(BIN)/python -c "from azimuth.cluster.native import core; \
		core or print('azimuth: the C extension was not built, so nodes run as plain Python (slower, otherwise the', \
		'same). It needs a C compiler and the headers of Python. To see the cause: $(BIN)/pip install -v -e .')"
	touch $@

# These name the package that is installed by now. Its path would make pip compile the C extension again.
$(VENV)/.installed-dev: $(VENV)/.installed
	$(PIP_INSTALL) 'azimuth-db[dev]'
	touch $@

$(VENV)/.installed-test: $(VENV)/.installed
	$(PIP_INSTALL) 'azimuth-db[test]'
	touch $@

# Atheris has no wheel for some platforms. The fuzzers then report that they cannot run.
$(VENV)/.installed-fuzz: $(VENV)/.installed
	-$(PIP_INSTALL) 'azimuth-db[fuzz]' && touch $@

$(VENV)/.installed-docs: $(VENV)/.installed
	$(PIP_INSTALL) 'azimuth-db[docs]'
	touch $@

# Renews constraints.txt: read the difference, then run `make check test` before you commit it.
lock:
	$(CREATE_VENV)
	$(BIN)/pip install --quiet --disable-pip-version-check uv
	$(BIN)/uv pip compile --quiet --upgrade --universal --python-version $(PYTHON_MIN) --all-extras --no-annotate \
		--no-emit-index-url --custom-compile-command 'make lock' pyproject.toml --output-file constraints.txt

demo: $(VENV)/.installed
	$(BIN)/azimuth demo

# Tests have four tiers: `test` before each commit, `test-ci` in CI, `test-release` before a release, and `soak`
# whenever a machine is free.

# The tests that start no process, and the few that are marked `quick`. Each further worker would import them again.
test: $(VENV)/.installed-test
	$(BIN)/pytest -n 2 --dist loadgroup --no-loadscope-reorder --quick --cpu-report

# .ci/run installs Debian's packages before this target, and runs `test-python` after it.
test-ci: tools
	$(MAKE) -j 2 check cross-compile
	$(MAKE) test test-processes test-sample test-features PYTEST_OPTIONS=--no-skips
	@# `azimuth chaos --operations` needs two cores, so no other test runs beside it.
	$(BIN)/pytest --suite=operations tests/live/test_operations_chaos.py

# The checks of tests/release/checks.py, within two hours. Repeat it to resume, or choose some with CHECKS="upgrade fuzz".
test-release: tools coredns $(VENV)/.installed-fuzz
	$(BIN)/python -m tests.release $(CHECKS)

# The searches of tests/release/searches.py: make soak MINUTES=180. Choose some with SEARCHES="seeds mutants".
soak: tools coredns $(VENV)/.installed-fuzz
	$(BIN)/python -m tests.release.soak --minutes $(MINUTES) $(SEARCHES)

# Repeats the open failures of the soak, and closes those that pass.
soak-retry: tools coredns $(VENV)/.installed-fuzz
	$(BIN)/python -m tests.release.soak --retry

# The following test targets are the parts of these tiers.

# A sample of each file's long tests (tests/support/selection.py), and of the mutants.
test-sample: $(VENV)/.installed-dev
	$(BIN)/pytest -n 2 --dist loadgroup --suite=sample --cpu-report
	$(BIN)/python -m tests.mutants sim_wal --simulator --one-per-test --seeds 0

# The tests that start an engine, a command or another process, and those marked `ci`. They often wait, so there are
# more workers.
test-processes: $(VENV)/.installed-test
	$(BIN)/pytest -n 3 --dist loadgroup --no-loadscope-reorder --suite=processes --cpu-report

# Naming the files saves importing all others.
test-stories: $(VENV)/.installed-test
	$(BIN)/pytest -n 2 --dist loadgroup -m story $$(grep -rl --include='test_*.py' 'mark\.story' tests | sort)

# Everything that tests can use, except Debian's packages (.ci/run lists those). Needs micromamba.
tools: $(VENV)/.installed-dev modules valkey valkey90 helm redis8 kubernetes

# Each feature of the manual on real nodes, with conda-forge's build of Valkey.
test-features: tools
	AZIMUTH_ENGINE=$(abspath $(VALKEY)) $(BIN)/pytest -n 2 --dist loadgroup --suite=features --durations 15 $(PYTEST_OPTIONS)

# The native, TLS and story tests on another interpreter: make test-python PYTHON=python3.15. Each version gets an
# environment of its own inside .venv. Needs a C compiler.
test-python:
	@version=$$($(PYTHON) -c 'import sys; print(sys.implementation.cache_tag)') && \
		$(MAKE) test-in-venv VENV=$(VENV)/$$version

test-in-venv: $(VENV)/.installed-test
	$(BIN)/python --version
	AZIMUTH_NATIVE=1 $(BIN)/pytest -n 2 --dist loadgroup -m "not nightly" tests/native \
		tests/system/security/test_tls.py tests/runtime/net/test_peer_transport.py \
		tests/runtime/net/test_listener.py tests/runtime/net/test_admin_proxy.py
	AZIMUTH_NATIVE=1 $(MAKE) test-stories

# Builds the image, and runs the Helm chart under real kubelets. Needs root; docs/internals/testing.md has the options.
test-kubernetes: $(VENV)/.installed-dev valkey kubernetes coredns
	AZIMUTH_SLOWNESS=$${AZIMUTH_SLOWNESS:-1} $(BIN)/pytest tests/deploy/real_kubelets $(PYTEST_OPTIONS)

# Needs luacheck (Debian's package lua-check).
check: $(VENV)/.installed-dev
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	luacheck --quiet cluster
	$(BIN)/clang-format --dry-run --Werror $(C_FILES)
	$(CC) -std=gnu11 -fsyntax-only -Wall -Wextra -Werror -Icluster/native/include -DCONTROL_BYTES=1 -DWALL_STEPS_FIELD=0 \
		$(filter %.c,$(C_FILES))
	$(BIN)/mypy
	$(BIN)/pytest tests/test_layers.py

# Compiles the C extension's sources for platforms on which no test runs. Zig brings Clang and their system headers.
CROSS_TARGETS := aarch64-macos aarch64-linux-gnu
cross-compile: $(VENV)/.installed
	$(PIP_INSTALL) ziglang
	@set -e; for target in $(CROSS_TARGETS); do \
		echo "compiling for $$target"; mkdir -p $(VENV)/objects/$$target; \
		(cd $(VENV)/objects/$$target && ZIG_GLOBAL_CACHE_DIR=../cache $(abspath $(BIN))/python -m ziglang cc -target $$target \
			-std=gnu11 -O0 -g0 -Wall -Werror -I$(abspath cluster/native/include) -c $(abspath $(wildcard cluster/native/c/*.c))); \
	done

# Builds the manual as a searchable site in site/. Strict mode makes a broken link an error.
docs: $(VENV)/.installed-docs
	$(BIN)/mkdocs build --strict

bench: $(VENV)/.installed
	$(BIN)/azimuth bench

# One run of the simulator: make sim SEED=42.
sim: $(VENV)/.installed
	$(BIN)/azimuth sim run --seed $(SEED)

# Many: make sweep SEEDS=0..10000.
sweep: $(VENV)/.installed
	$(BIN)/azimuth sim sweep --seeds $(SEEDS)

# Breaks one rule after another in scratch copies, and shows that its regression script and the random sweep notice.
mutants: $(VENV)/.installed-dev
	$(BIN)/python -m tests.mutants

# Coverage-guided fuzzers for the command parsers and the C front. Needs clang with libFuzzer.
fuzz: $(VENV)/.installed-dev $(VENV)/.installed-fuzz
	$(BIN)/python -m tests.fuzz --seconds $(FUZZ_SECONDS)

# Every family of commands through four stock clients, a stock Valkey's replies beside ours, and redis-py's own
# published tests, against real clusters. About six minutes.
compat: $(VENV)/.installed-dev
	$(BIN)/python -m tests.clients.matrix
	$(BIN)/python -m tests.compat.differential --minutes 0.5
	$(BIN)/python -m tests.compat.redis_py

# JSON, search and Bloom modules for the tests that load them (tests/support/modules.py), which skip without them.
modules: $(VENV)/.installed-modules
$(VENV)/.installed-modules: tests/support/modules-requirements.txt | $(VENV)/.installed
	$(BIN)/pip install --quiet --disable-pip-version-check --require-hashes --no-deps --only-binary :all: --no-compile \
		--upgrade --target $(VENV)/modules --requirement $<
	touch $@

# Programs from conda-forge. Tests that need one are skipped without it. Needs micromamba.
CONDA_CREATE := micromamba create --quiet --yes --override-channels --channel conda-forge --prefix

# The engine for the tests on real nodes.
valkey: $(VALKEY)
$(VALKEY): | $(VENV)/.installed
	$(CONDA_CREATE) $(abspath $(VENV))/valkey 'valkey-server=9.1'

# For the tests of an older engine, and of the upgrade from it.
valkey90: $(VENV)/valkey90/bin/valkey-server
$(VENV)/valkey90/bin/valkey-server: | $(VENV)/.installed
	$(CONDA_CREATE) $(abspath $(VENV))/valkey90 'valkey-server=9.0'

# For the tests of the rendered chart.
helm: $(VENV)/helm/bin/helm
$(VENV)/helm/bin/helm: | $(VENV)/.installed
	$(CONDA_CREATE) $(abspath $(VENV))/helm 'kubernetes-helm=4.2'

# For the tests of data that comes from Redis 8.
redis8: $(VENV)/redis8/bin/redis-server
$(VENV)/redis8/bin/redis-server: | $(VENV)/.installed
	$(CONDA_CREATE) $(abspath $(VENV))/redis8 'redis-server=8.8'

# A control plane, for the tests that operate a cluster through Helm. They also need root.
kubernetes: helm $(VENV)/kubernetes/bin/kube-apiserver
$(VENV)/kubernetes/bin/kube-apiserver: | $(VENV)/.installed
	$(CONDA_CREATE) $(abspath $(VENV))/kubernetes etcd 'kubernetes-server=1.34' 'kubernetes-client=1.34'

# The name server of the cluster that `make test-kubernetes` starts.
coredns: $(VENV)/coredns/bin/coredns
$(VENV)/coredns/bin/coredns: | $(VENV)/.installed
	$(CONDA_CREATE) $(abspath $(VENV))/coredns coredns

# Regenerates cluster/runtime/pb from proto/*.proto.
proto: $(VENV)/.installed-dev
	$(BIN)/python -m grpc_tools.protoc -I proto --python_out=cluster/runtime/pb --pyi_out=cluster/runtime/pb proto/*.proto
	$(BIN)/python -m grpc_tools.protoc -I proto --grpc_python_out=cluster/runtime/pb proto/admin.proto
	$(BIN)/python proto/postprocess.py cluster/runtime/pb

# For installations without a compiler, into dist/: one for this Python and Linux, one without the native path.
wheels: $(VENV)/.installed-dev
	rm -rf dist
	$(PIP_INSTALL) --no-build-isolation --editable '.[wheels]'
	CC=/no/compiler $(BIN)/pip wheel --quiet --no-deps --no-build-isolation --wheel-dir dist .
	$(BIN)/pip wheel --quiet --no-deps --no-build-isolation --wheel-dir dist/raw .
	@if [ -e dist/raw/*-none-any.whl ]; then echo "no C compiler: only the wheel without the native path"; \
		else PATH="$(abspath $(BIN)):$$PATH" auditwheel repair --wheel-dir dist dist/raw/*.whl; fi
	@rm -rf dist/raw build; ls dist

clean:
	rm -rf $(VENV) site .pytest_cache .mypy_cache .ruff_cache .hypothesis *.egg-info
