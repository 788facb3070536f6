# Two commands do everything on a machine with only Python and make: `make demo` and `make test`.
# Each makes .venv first. PYTHON chooses the interpreter it is made with (3.11 or later).

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin

# Versions are pinned, so that a release of a tool cannot break an unchanged commit. CONSTRAINTS= takes the newest.
CONSTRAINTS := constraints.txt
INSTALL := $(BIN)/python -m pip install --quiet $(if $(CONSTRAINTS),--constraint $(CONSTRAINTS))
APT_INSTALL = { apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends $(1); }

# Tests start hundreds of processes. Where an image forbids cached bytecode, each would compile all modules again.
unexport PYTHONDONTWRITEBYTECODE

.DELETE_ON_ERROR:
.PHONY: help venv demo test test-slow test-seeds test-planted test-bank test-splits test-partitions test-mounts test-openapi test-metrics test-deploy test-nginx test-ui check docs bench bench-deps bench-profile bench-machines bench-replica bench-local bench-puts bench-shards bench-size bench-splits bench-tree large-tree sim-soak planted-bugs upgrade compiled test-compiled wheel client-wheel test-frameworks test-adapters test-install test-newest test-dependencies clean
.PHONY: check-platforms constraints coverage test-archive test-fuzzing test-heavy test-nightly test-python test-sanitizers test-unpinned
.PHONY: bench-learners bench-scaling test-cold test-routers test-soak

help:
	@echo "Everyday"
	@echo "  make demo            start a cluster, import files, kill -9 a host halfway, and compare every byte"
	@echo "  make test            the everyday tests, in about three minutes; TESTS=PATH runs a part, SHUFFLE=SEED shuffles"
	@echo "  make check           ruff, the formatter, mypy --strict, and pyright on the examples and tests/typed"
	@echo "  make docs            build the manual in build/docs"
	@echo "  make wheel           build a wheel with the compiled core in dist"
	@echo "  .ci/run              the checks for every change; .ci/nightly runs all others; --help lists the stages"
	@echo
	@echo "Build"
	@echo "  make constraints     renew the pinned versions in constraints.txt; UPGRADE= only adds and removes packages"
	@echo "  make venv            create .venv with shardraft and the development tools"
	@echo "  make compiled        compile both packages incrementally in build/compiled"
	@echo "  make client-wheel    build a wheel with only the client in dist"
	@echo "  make clean           remove .venv and all build output"
	@echo
	@echo "Simulation"
	@echo "  make test-seeds      hundreds of simulations, compiled; PLAIN=1 needs no C compiler"
	@echo "  make test-planted    check that each planted bug is still found by its recorded seed; SINCE=COMMIT"
	@echo "  make planted-bugs    plant each known bug in a copy of the code, and search for a seed that finds it"
	@echo "  make sim-soak        new seeds on all cores for 30 minutes, or MINUTES=N"
	@echo
	@echo "Further tests"
	@echo "  make test-slow       real clusters that are killed, damaged and upgraded, and the manual's examples"
	@echo "  make test-compiled   the tests of the compiled core; needs a C compiler and five minutes"
	@echo "  make test-heavy      tests that need much CPU time, compiled; PLAIN=1 needs no C compiler"
	@echo "  make test-nightly    the tests with the marker nightly"
	@echo "  make test-sanitizers the hand-written C under ASan and UBSan"
	@echo "  make test-fuzzing    mutated input for every decoder, for 30 minutes or MINUTES=N"
	@echo "  make test-archive    make test in the source archive, as an ordinary user without a compiler"
	@echo "  make test-unpinned   make check, docs and test with the newest releases of all packages"
	@echo "  make test-python     version-sensitive tests and the compiled core on another Python; VERSION=3.15"
	@echo "  make check-platforms mypy for macOS and, for the client, Windows"
	@echo "  make coverage        branch coverage of the everyday and heavy tests; TESTS=PATH"
	@echo "  make test-newest     version-sensitive tests on the newest installed Python"
	@echo "  make test-dependencies  the gateway and the commands with the oldest and the newest accepted uvicorn and click"
	@echo "  make test-install    the README's steps in fresh environments: checkout, git URL, sdist, wheels, no compiler"
	@echo "  make upgrade         rolling upgrades from each earlier version, and back; ROUNDS=N"
	@echo "  make test-bank       1,000 accounts keep their total in audits and backups while processes are killed; ROUNDS=N"
	@echo "  make test-cold       scans, deletes and expiry on 1 GiB of uncached state cause no election; STATE_MIB=N; needs root"
	@echo "  make test-routers    up to 2,000 routers keep watches and registrations while each host restarts; ROUTERS=N"
	@echo "  make test-soak       memory, descriptors and disk of real hosts level off under churn; 30 minutes or MINUTES=N"
	@echo "  make test-splits     one shard on three hosts grows to 16 or more on five, under load and with kill -9"
	@echo "  make test-partitions hosts in network namespaces with cut links; reports the longest outages; needs root"
	@echo "  make test-mounts     hosts on small and failing disks; needs root, and skips what cannot be mounted"
	@echo "  make test-openapi    schemathesis and an OpenAPI validator against the HTTP gateway"
	@echo "  make test-metrics    promtool against /metrics and the dashboard"
	@echo "  make test-ui         the status page in headless Chromium, with axe; screenshots go to build/screenshots"
	@echo "  make test-deploy     validate examples/deploy, and run its command lines as an unprivileged user"
	@echo "  make test-nginx      clusters, clients, REST and the status page behind examples/deploy/nginx.conf; needs root"
	@echo "  make test-frameworks the blocking client in Django, gunicorn, Celery and a notebook; embedded hosts"
	@echo "  make test-adapters   Django, Flask-Limiter, slowapi and py-key-value, with a leader killed under load"
	@echo
	@echo "Benchmarks (compiled; PLAIN=1 measures plain Python)"
	@echo "  make bench           compare with the other systems that are installed; 70 minutes, or 15 with QUICK=1"
	@echo "  make bench-scaling   the last part of make bench: capacity of 3 to 24 hosts, and the cost of idle watches"
	@echo "  make bench-deps      install the other systems, as far as pip has them"
	@echo "  make bench-puts      puts per second on this machine"
	@echo "  make bench-profile   a CPU profile of puts"
	@echo "  make bench-tree      replication delay at learners compared with etcd and Redis, and failover time"
	@echo "  make bench-learners  the last part of make bench-tree: where reads go, and capacity of 1 to 8 learners"
	@echo "  make bench-replica   reads of router.open_replica compared with redis-py; needs redis-server"
	@echo "  make bench-local     puts and gets of open_local compared with sqlite3"
	@echo "  make bench-machines  commands of router.machine compared with puts and PySyncObj"
	@echo "  make bench-shards    CPU, memory and the longest turn with 8 to 1,024 shards; QUICK=1, BENCH=--help"
	@echo "  make bench-size      each operation at 1 and 10 million keys, cached and not; needs 15 GiB of disk space"
	@echo "  make bench-splits    how long a split pauses writes, at 100,000 keys and at a million"
	@echo "  make large-tree      the cost of 1,200 simulated learners to a leader"

venv: $(VENV)/developing

demo: $(VENV)/running
	$(BIN)/python examples/demo.py

# "make test TESTS=tests/cli" runs a part, including its slow tests. SHUFFLE=SEED chooses a random order.
TESTS ?=
WORKERS ?= 2
IN_PARALLEL := -n $(WORKERS) --dist worksteal --durations 10 $(if $(SHUFFLE),--shuffle=$(SHUFFLE))
PYTEST := $(BIN)/python -m pytest $(IN_PARALLEL)
ORDINARY := not seeds and not planted and not nightly

test: $(VENV)/developing
	$(PYTEST) -m "$(ORDINARY)$(if $(TESTS),, and not slow and not heavy)" $(TESTS)

# A heavy test that replaces code cannot run compiled, so it runs here.
test-slow: $(VENV)/developing
	$(PYTEST) -m "$(ORDINARY) and (slow or heavy and replaces_code)"

# "make upgrade" runs the nightly tests of tests/upgrade.
test-nightly: $(VENV)/developing
	$(PYTEST) -m nightly --ignore=tests/upgrade

# SINCE=COMMIT selects the bugs that the changes since that commit affect. If there are none, pytest exits with code 5.
test-planted: $(VENV)/developing
	$(if $(SINCE),PLANTED_SINCE=$(SINCE)) $(PYTEST) -m planted tests/planted $(if $(SINCE),|| test $$? = 5)

test-sanitizers: $(VENV)/developing
	$(BIN)/python -m tests.checks.sanitizers $(IN_PARALLEL) $(or $(TESTS),tests/octets tests/platform/test_at_once.py \
		tests/fuzzing tests/wire/test_writes.py tests/formats \
		tests/storage/test_writers.py tests/storage/test_disk_contract.py tests/storage/test_key_index.py)

test-archive: $(VENV)/developing
	.ci/archive $(BIN)/python

# Shows what the next "make constraints" would break.
test-unpinned:
	rm -rf build/unpinned
	$(MAKE) --keep-going check docs test VENV=build/unpinned CONSTRAINTS=

# Child processes are not measured.
coverage: $(VENV)/developing
	$(BIN)/coverage run -m pytest -m "$(ORDINARY) and not slow" $(TESTS)
	$(BIN)/coverage report

# The tests create network namespaces, which needs root, so .ci/run leaves them out.
test-partitions: $(VENV)/developing
	command -v ip || $(call APT_INSTALL,iproute2)
	$(BIN)/python -m pytest tests/partitions/scenarios.py

# Each mounts file systems of its own, so "make test" leaves them out.
test-mounts: $(VENV)/developing
	command -v mkfs.ext4 || $(call APT_INSTALL,e2fsprogs)
	$(BIN)/python -m pytest tests/mounts/low_disks.py tests/mounts/broken_disks.py

test-openapi: $(VENV)/developing
	$(INSTALL) --group openapi
	PATH="$(abspath $(BIN)):$$PATH" $(BIN)/python -m pytest -s tests/gateway/conformance.py -k "not promtool"

test-metrics: $(VENV)/developing
	command -v promtool || $(call APT_INSTALL,prometheus)
	$(BIN)/python -m pytest -s tests/gateway/conformance.py -k promtool

# CHROMIUM=PATH uses a browser that is already installed.
test-ui: $(VENV)/developing
	command -v "$${CHROMIUM:-chromium}" || $(call APT_INSTALL,chromium fonts-inter openssl)
	$(INSTALL) --group ui
	$(BIN)/python -m pytest tests/gateway/browser.py

test-deploy: $(VENV)/developing
	command -v systemd-analyze && command -v ps && /usr/bin/python3 -c "import ensurepip" \
		|| $(call APT_INSTALL,systemd procps python3-venv)
	$(INSTALL) --group deploy
	$(BIN)/python -m pytest tests/deploying.py

test-nginx: $(VENV)/developing
	test -e /usr/lib/nginx/modules/ngx_stream_module.so || $(call APT_INSTALL,nginx libnginx-mod-stream)
	$(BIN)/python -m pytest tests/tunnel/with_nginx.py

# The variable stops pyright's launcher from asking the network for a newer version.
check: $(VENV)/developing
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	PYRIGHT_PYTHON_IGNORE_WARNINGS=1 $(BIN)/pyright --pythonpath $(BIN)/python

# Finds calls that macOS lacks and, in the client, calls that Windows lacks.
check-platforms: $(VENV)/developing
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin shardraft router/shardraft_router
	$(BIN)/mypy --platform win32 --cache-dir .mypy_cache/win32 router/shardraft_router

# One resolution serves all supported versions of Python. This target has its own environment, because the installation
# of .venv fails while pyproject.toml contradicts the pins.
UPGRADE ?= --upgrade
constraints:
	$(PYTHON) -m venv build/uv
	build/uv/bin/python -m pip install --quiet --upgrade uv
	build/uv/bin/uv pip compile --quiet --universal --python-version 3.11 --no-annotate $(UPGRADE) \
		--custom-compile-command "make constraints" --all-extras --group pinned pyproject.toml --output-file constraints.txt

# A fresh environment each time, because Sphinx cannot tell when a generated page is out of date.
docs: $(VENV)/documenting
	$(BIN)/sphinx-build --fresh-env --fail-on-warning --quiet --doctree-dir build/doctrees docs build/docs
	@echo "The manual is at build/docs/index.html"

# Wheels are compiled, so that is what is measured. The rest of the tree is found after it.
COMPILED := build/compiled
ifdef PLAIN
AS_COMPILED :=
else
AS_COMPILED := PYTHONSAFEPATH=1 PYTHONPATH=$(CURDIR)/$(COMPILED):$(CURDIR)
COMPILE := compiled
endif

compiled: $(VENV)/compiling
	$(BIN)/python -m compiling $(COMPILED)

# The tests of the compiled packages and of the router, simulations in both builds, and a wheel.
test-compiled: $(VENV)/developing
	$(BIN)/python -m pytest tests/compiling/compiled.py

test-heavy: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(PYTEST) $(if $(COMPILE),-o pythonpath=) -m "$(ORDINARY) and heavy and not slow and not replaces_code"

test-seeds: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(PYTEST) $(if $(COMPILE),-o pythonpath=) -m "seeds and not nightly"

test-bank: $(VENV)/developing $(COMPILE)
	BANK_ROUNDS=$(ROUNDS) $(AS_COMPILED) $(BIN)/python -m pytest -s $(if $(COMPILE),-o pythonpath=) tests/process/bank.py

test-cold: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m pytest -s $(if $(COMPILE),-o pythonpath=) tests/process/cold_state.py

test-routers: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m pytest -s $(if $(COMPILE),-o pythonpath=) tests/process/many_routers.py

test-soak: $(VENV)/developing $(COMPILE)
	MINUTES=$(MINUTES) $(AS_COMPILED) $(BIN)/python -m pytest -s $(if $(COMPILE),-o pythonpath=) tests/process/soak.py

test-splits: $(VENV)/developing
	$(BIN)/python -m pytest -s tests/process/splitting.py

client-wheel: $(VENV)/developing
	$(BIN)/python -m compiling.client dist

# Only a compiled client has the fast path. Frameworks import their projects from the working directory, so these targets
# cannot set PYTHONSAFEPATH. Unlike "python -m pytest", the pytest command does not put the sources first on the path.
PYTEST_WITH_FRAMEWORKS := $(if $(COMPILE),PYTHONPATH=$(CURDIR)/$(COMPILED):$(CURDIR)) $(BIN)/pytest $(if $(COMPILE),-o pythonpath=)

# The blocking client in Django, gunicorn, Celery and a notebook's kernel. PLAIN=1 needs no C compiler.
test-frameworks: $(VENV)/developing $(COMPILE)
	$(INSTALL) --group frameworks
	$(PYTEST_WITH_FRAMEWORKS) tests/embedding/scenarios.py tests/blocking/frameworks.py tests/compiling/with_pyinstaller.py

# Each web application runs on Redis first, to show that only its settings change.
test-adapters: $(VENV)/developing $(COMPILE)
	command -v redis-server || $(call APT_INSTALL,redis-server)
	$(INSTALL) --group adapters --editable ".[django,key-value,limits]"
	$(PYTEST_WITH_FRAMEWORKS) tests/adapters/with_*.py

# The README's steps in fresh environments. It installs what is committed, and compiles once.
# INSTALL_PYTHON=PATH makes the environments with another interpreter.
test-install: $(VENV)/developing
	$(BIN)/python -m pytest tests/installing.py

# Each end of the accepted ranges is installed beside .venv, and comes before it on the import path.
ENDS ?= oldest newest
test-dependencies: $(VENV)/developing
	set -e; for end in $(ENDS); do \
		target=$(CURDIR)/build/dependencies/$$end; rm -rf $$target; \
		$(BIN)/python -m pip install --quiet --no-deps --target $$target $$($(BIN)/python -m tests.dependencies $$end); \
		PYTHONPATH=$$target $(BIN)/python -m pytest -n $(WORKERS) -m "$(ORDINARY)" \
			$(or $(TESTS),tests/gateway tests/tunnel/test_gateway.py tests/cli); \
	done

test-newest:
	.ci/newest-python

test-python:
	.ci/other-python $(VERSION)

wheel: $(VENV)/developing
	rm -f dist/shardraft-*compiled*.whl
	SHARDRAFT_REQUIRE_COMPILED=1 $(BIN)/python -m build --wheel --no-isolation

# Fresh seeds on all cores; a failure becomes a file in tests/sim/regressions.
MINUTES ?= 30
sim-soak: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m tests.sim.soak --minutes $(MINUTES)

test-fuzzing: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m tests.fuzzing --minutes $(MINUTES)

# The list: bug, the seed that finds it, what the simulator says. "make planted-bugs BUGS='--afresh NAME'" for a part.
planted-bugs: $(VENV)/developing
	$(BIN)/python -m tests.planted.finder $(BUGS)

# Under load, and with every write read back; "make test-slow" does one round, from two of the versions.
ROUNDS ?= 10
upgrade: $(VENV)/developing
	UPGRADE_ROUNDS=$(ROUNDS) $(BIN)/python -m pytest -s tests/upgrade

# "make bench QUICK=1", or "make bench BENCH='--systems shardraft,etcd --only puts'" for a part.
bench: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench $(if $(QUICK),--quick) $(BENCH)
	$(if $(BENCH),,$(MAKE) bench-scaling)

bench-scaling: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.capacity.hosts $(if $(QUICK),--quick) $(BENCH)

bench-learners: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.capacity.learners $(if $(QUICK),--quick) $(BENCH)

# Debian starts servers when it installs them; the benchmark starts its own, so stop those if you do not want them.
bench-deps: $(VENV)/benching
	$(INSTALL) --group bench-peers
	@echo "for the rest, on Debian: apt-get install --no-install-recommends redis-server redis-tools nats-server nghttp2-client"

# Where the CPU time of puts goes; see docs/performance.md.
bench-profile: $(VENV)/benching $(COMPILE)
	$(INSTALL) py-spy
	$(AS_COMPILED) $(BIN)/python -m bench.profile_puts $(BENCH)

bench-tree: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.read_tree $(BENCH)
	$(if $(BENCH),,$(MAKE) bench-learners)

bench-replica: $(VENV)/benching $(COMPILE)
	$(INSTALL) redis hiredis
	$(AS_COMPILED) $(BIN)/python -m bench.local_replica $(BENCH)

bench-local: $(VENV)/running $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.local_store $(BENCH)

bench-machines: $(VENV)/benching $(COMPILE)
	$(INSTALL) pysyncobj
	$(AS_COMPILED) $(BIN)/python -m bench.machines $(BENCH)

bench-shards: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.shards $(if $(QUICK),--quick) $(BENCH)

bench-size: $(VENV)/running $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.size $(if $(QUICK),--keys 100000) $(BENCH)

bench-splits: $(VENV)/running $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.split_pause $(BENCH)

large-tree: $(VENV)/running
	$(BIN)/python -m bench.large_tree

bench-puts: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench --quick --systems shardraft --only puts,batches

clean:
	rm -rf $(VENV) build dist .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# What a program needs to run. An older pip knows no dependency groups, so pip comes first.
$(VENV)/running: pyproject.toml $(CONSTRAINTS)
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
		|| { echo "shardraft needs Python 3.11 or later; say which: make PYTHON=python3.11" >&2; exit 1; }
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(INSTALL) --upgrade "pip>=25.3"
	$(INSTALL) $(if $(CONSTRAINTS),--build-constraint $(CONSTRAINTS)) --editable .
	@touch $@

$(VENV)/benching: $(VENV)/running pyproject.toml
	$(INSTALL) --group bench
	@touch $@

$(VENV)/compiling: $(VENV)/running pyproject.toml
	$(INSTALL) --group compiling
	@touch $@

$(VENV)/documenting: $(VENV)/running pyproject.toml
	$(INSTALL) --group docs
	@touch $@

$(VENV)/developing: $(VENV)/running pyproject.toml
	$(INSTALL) --group dev
	@touch $@
