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
.PHONY: $(shell sed -n 's/^\([a-z][a-z-]*\):.*/\1/p' Makefile)

# The help consists of the headings (###) and of the description (##) above each target.
## list the targets; .ci/run --help and .ci/nightly --help list the stages that run them
help:
	@awk -F: '/^### /{print "\n" substr($$0, 5)} text{printf "  %-18s %s\n", $$1, text; text=""} /^## /{text=substr($$0, 4)}' Makefile

TESTS ?=
WORKERS ?= 2
IN_PARALLEL := -n $(WORKERS) --dist worksteal --durations 10 $(if $(SHUFFLE),--shuffle=$(SHUFFLE))
PYTEST := $(BIN)/python -m pytest $(IN_PARALLEL)
ORDINARY := not seeds and not planted and not nightly

# Wheels are compiled, so that is what is measured. The rest of the tree is found after it.
BUILD_CACHE := $(abspath $(or $(SHARDRAFT_BUILD_CACHE),build))
COMPILED := $(BUILD_CACHE)/compiled
COMPILED_FIRST := PYTHONSAFEPATH=1 PYTHONPATH=$(COMPILED):$(CURDIR)
ifdef PLAIN
AS_COMPILED :=
else
AS_COMPILED := $(COMPILED_FIRST)
COMPILE := compiled
endif

# Only a compiled client has the fast path. Frameworks import their projects from the working directory, so these targets
# cannot set PYTHONSAFEPATH. Unlike "python -m pytest", the pytest command does not put the sources first on the path.
PYTEST_WITH_FRAMEWORKS := $(if $(COMPILE),PYTHONPATH=$(COMPILED):$(CURDIR)) $(BIN)/pytest $(if $(COMPILE),-o pythonpath=)

### Everyday

## start a cluster, import files, kill -9 a host halfway, and compare every byte
demo: $(VENV)/running
	$(BIN)/python examples/demo.py

# ONCE=1 runs exactly the tests that "make test-compiled test-seeds" leaves out, including the slow ones.
## the everyday tests; TESTS=PATH runs a part, including its slow tests; SHUFFLE=SEED shuffles
test: $(VENV)/developing
	$(PYTEST) -m "$(ORDINARY)$(if $(ONCE), and not compiled,$(if $(TESTS),, and not slow and not heavy))" $(TESTS)

## run the tests that a change adds or edits 20 times under CPU load; BASE=COMMIT, TESTS=PATH, REPEAT=--help
repeat: $(VENV)/developing
	$(BIN)/python -m tests.checks.repeat $(if $(BASE),--base $(BASE)) $(REPEAT) $(TESTS)

# The variable stops pyright's launcher from asking the network for a newer version.
## ruff, the formatter, mypy --strict, and pyright on the examples and tests/typed
check: $(VENV)/developing
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	PYRIGHT_PYTHON_IGNORE_WARNINGS=1 $(BIN)/pyright --pythonpath $(BIN)/python

# A fresh environment each time, because Sphinx cannot tell when a generated page is out of date.
## build the manual in build/docs; warnings are errors
docs: $(VENV)/documenting
	$(BIN)/sphinx-build --fresh-env --fail-on-warning --quiet --doctree-dir build/doctrees docs build/docs
	@echo "The manual is at build/docs/index.html"

## build a wheel with the compiled core in dist
wheel: $(VENV)/developing
	rm -f dist/shardraft-*compiled*.whl
	SHARDRAFT_REQUIRE_COMPILED=1 $(BIN)/python -m build --wheel --no-isolation

### Build

# One resolution serves all supported versions of Python. This target has its own environment, because the installation
# of .venv fails while pyproject.toml contradicts the pins.
UPGRADE ?= --upgrade
## renew the pinned versions in constraints.txt; UPGRADE= only adds and removes packages
constraints:
	$(PYTHON) -m venv build/uv
	build/uv/bin/python -m pip install --quiet --upgrade uv
	build/uv/bin/uv pip compile --quiet --universal --python-version 3.11 --no-annotate $(UPGRADE) \
		--custom-compile-command "make constraints" --all-extras --group pinned pyproject.toml --output-file constraints.txt

## create .venv with shardraft, the development tools and Sphinx
venv: $(VENV)/developing $(VENV)/documenting

## compile both packages incrementally in build/compiled
compiled: $(VENV)/compiling
	$(BIN)/python -m compiling $(COMPILED) --scratch $(BUILD_CACHE)/compiling

## build a wheel with only the client in dist
client-wheel: $(VENV)/developing
	$(BIN)/python -m compiling.client dist

## build the source archive in dist
sdist: $(VENV)/developing
	$(BIN)/python -m build --sdist --no-isolation

## remove .venv and all build output
clean:
	rm -rf $(VENV) build dist .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

### Simulation

## hundreds of simulations, compiled; TESTS=PATH; PLAIN=1 needs no C compiler
test-seeds: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(PYTEST) $(if $(COMPILE),-o pythonpath= --require-compiled) -m "seeds and not nightly" $(TESTS)

# SINCE=COMMIT selects the bugs whose patch or patched files have changed since. If there are none, pytest exits with code 5.
## check that each planted bug is still found by its recorded seed; SINCE=COMMIT
test-planted: $(VENV)/developing
	$(if $(SINCE),PLANTED_SINCE=$(SINCE)) $(PYTEST) -m planted tests/planted $(if $(SINCE),|| test $$? = 5)

## search for a seed that finds each planted bug; BUGS='--afresh NAME' for a part
planted-bugs: $(VENV)/developing
	$(BIN)/python -m tests.planted.finder $(BUGS)

MINUTES ?= 30
## new seeds on all cores for 30 minutes or MINUTES=N; keeps failures in build/soak
sim-soak: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m tests.sim.soak --minutes $(MINUTES)

### Further tests

## real clusters that are killed, damaged and upgraded, and the manual's examples
test-slow: $(VENV)/developing
	$(PYTEST) -m "$(ORDINARY) and slow"

COMPILED_TIERS ?= $(ORDINARY)
## unit tests, real clusters and heavy tests on the compiled build; TESTS=PATH; needs a C compiler
test-compiled: $(VENV)/developing compiled
	$(COMPILED_FIRST) $(PYTEST) -o pythonpath= --require-compiled -m "compiled and $(COMPILED_TIERS)" $(TESTS)

## compare the compiled build with plain Python, check the generated C, and try a wheel
test-builds: $(VENV)/developing compiled
	$(PYTEST) tests/stages/builds

## as plain Python, the tests that .ci/run only runs compiled
test-plain: $(VENV)/developing
	$(PYTEST) -m "$(ORDINARY) and compiled"

# "make upgrade" runs the nightly tests of tests/upgrade.
## the tests with the marker nightly
test-nightly: $(VENV)/developing
	$(PYTEST) -m nightly --ignore=tests/upgrade

## the hand-written C under ASan and UBSan
test-sanitizers: $(VENV)/developing
	$(BIN)/python -m tests.checks.sanitizers $(IN_PARALLEL) $(or $(TESTS),tests/octets tests/platform/test_at_once.py \
		tests/fuzzing tests/wire/test_writes.py tests/formats \
		tests/storage/test_writers.py tests/storage/test_disk_contract.py tests/storage/test_key_index.py)

## mutated input for every decoder, for 30 minutes or MINUTES=N; then for HTTP connections, for a sixth of that
test-fuzzing: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m tests.fuzzing --minutes $(MINUTES)
	$(AS_COMPILED) $(BIN)/python -m tests.fuzzing.connections --minutes $$((($(MINUTES) + 5) / 6))

## make test in the source archive, as an ordinary user without a compiler
test-archive: $(VENV)/developing
	.ci/archive $(BIN)/python

## make check, docs and test with the newest packages, as after the next make constraints
test-unpinned:
	rm -rf build/unpinned
	$(MAKE) --keep-going check docs test VENV=build/unpinned CONSTRAINTS=

## version-sensitive tests and the compiled core on Python VERSION=3.15, which micromamba can install
test-python:
	.ci/other-python $(VERSION)

# Finds calls that macOS lacks and, in the client, calls that Windows lacks.
## mypy for macOS and, for the client, Windows
check-platforms: $(VENV)/developing
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin shardraft router/shardraft_router
	$(BIN)/mypy --platform win32 --cache-dir .mypy_cache/win32 router/shardraft_router

# PLATFORMS_CACHE=DIR moves the downloads from build/platforms.
## Windows under Wine, ARM64 under qemu, and the limits of macOS; TESTS=PATH; needs x86-64, root and micromamba
test-platforms: $(VENV)/developing
	command -v wine && command -v qemu-aarch64 && command -v aarch64-linux-gnu-gcc && command -v ps \
		|| $(call APT_INSTALL,wine wine64 qemu-user gcc-aarch64-linux-gnu libc6-dev-arm64-cross procps)
	$(BIN)/python -m pytest $(or $(TESTS),tests/stages/platforms)

## branch coverage without child processes, much faster on Python 3.14; TESTS=PATH
coverage: $(VENV)/developing
	$(BIN)/coverage run -m pytest -m "$(ORDINARY) and not slow" $(TESTS)
	$(BIN)/coverage report

## version-sensitive tests on the newest installed Python
test-newest:
	.ci/newest-python

# Each end of the accepted ranges is installed beside .venv, and comes before it on the import path.
# So is uvloop, which must stay out of .venv: all other tests and the benchmarks use the default event loop.
ENDS ?= oldest newest
## the gateway and the commands with the oldest and the newest accepted httptools and click; the router with uvloop
test-dependencies: $(VENV)/developing
	set -e; for end in $(ENDS); do \
		target=$(CURDIR)/build/dependencies/$$end; rm -rf $$target; \
		$(BIN)/python -m pip install --quiet --no-deps --target $$target $$($(BIN)/python -m tests.dependencies $$end); \
		PYTHONPATH=$$target $(BIN)/python -m pytest -n $(WORKERS) -m "$(ORDINARY)" \
			$(or $(TESTS),tests/gateway tests/tunnel/test_gateway.py tests/cli); \
	done
	$(INSTALL) --upgrade --target build/dependencies/uvloop uvloop
	PYTHONPATH=$(CURDIR)/build/dependencies/uvloop $(BIN)/python -m pytest -n $(WORKERS) -m "$(ORDINARY)" \
		$(or $(TESTS),tests/stages/dependencies)

# It installs what is committed, and compiles once.
# INSTALL_PYTHON=PATH makes the environments with another interpreter.
## the README's steps in fresh environments: checkout, git URL, sdist, wheels, no compiler
test-install: $(VENV)/developing
	$(BIN)/python -m pytest tests/stages/install

ROUNDS ?= 10
## the data of each earlier version, and rolling upgrades and rollbacks under load; ROUNDS=N for the last release
upgrade: $(VENV)/developing
	UPGRADE_ROUNDS=$(ROUNDS) $(BIN)/python -m pytest -s tests/upgrade

## the whole product under random calls, steps and faults, for 20 minutes or MINUTES=N; SEED=N, SYSTEM=--help
test-system: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m tests.system --minutes $(if $(filter file,$(origin MINUTES)),20,$(MINUTES)) \
		$(if $(SEED),--seed $(SEED)) $(SYSTEM)

# Two shapes need five hosts, which this seed has. A random series meets each shape only now and then.
## the system test under each shape of partial partition: one link, one way, bridge and ring
test-system-links:
	$(MAKE) test-system MINUTES=2.7 SEED=17 SYSTEM='--faults cut_links --steps none'

## a learner joins and a host returns while the hosts are throttled, and a bystander must keep its locks
test-system-busy: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m tests.system.busy_hosts

## check that the system test finds its planted bugs; BUGS=NAME for a part
test-system-bugs: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m tests.system.planted $(BUGS)

## install iproute2, without which the system test makes no partitions; needs root
system-deps:
	command -v ip || $(call APT_INSTALL,iproute2)

## scans, deletes and expiry on 1 GiB of uncached state cause no election; STATE_MIB=N; needs root
test-cold: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m pytest -s $(if $(COMPILE),-o pythonpath=) tests/stages/cold

## load, repair, copy and restore 2 GB beside a lock holder; MEGABYTES=N,N; needs 30 GB of disk
test-scale: $(VENV)/running $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.size --steps story --directory build/scale $(if $(MEGABYTES),--megabytes $(MEGABYTES))

## 250 routers per core, or ROUTERS=N, keep their watches and registrations while each host restarts
test-routers: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m pytest -s $(if $(COMPILE),-o pythonpath=) tests/stages/routers

## memory, descriptors and disk of real hosts level off under churn; 30 minutes or MINUTES=N, at least 3
test-soak: $(VENV)/developing $(COMPILE)
	MINUTES=$(MINUTES) $(AS_COMPILED) $(BIN)/python -m pytest -s $(if $(COMPILE),-o pythonpath=) tests/stages/leaks

## hosts on small and failing disks; needs root, and skips what cannot be mounted
test-mounts: $(VENV)/developing $(COMPILE)
	command -v mkfs.ext4 || $(call APT_INSTALL,e2fsprogs)
	$(AS_COMPILED) $(BIN)/python -m pytest $(if $(COMPILE),-o pythonpath=) tests/stages/mounts

## schemathesis, an OpenAPI validator and the Node.js example against the HTTP gateway
test-openapi: $(VENV)/developing
	command -v node || $(call APT_INSTALL,nodejs)
	$(INSTALL) --group openapi
	PATH="$(abspath $(BIN)):$$PATH" $(BIN)/python -m pytest -s tests/stages/openapi

## Prometheus and promtool against /metrics, the alert rules and the dashboard
test-metrics: $(VENV)/developing
	command -v promtool || $(call APT_INSTALL,prometheus)
	$(BIN)/python -m pytest tests/stages/metrics

# CHROMIUM=PATH uses a browser that is already installed. The checks of the layout need the font Inter.
## the status page in headless Chromium, with axe; screenshots go to build/screenshots
test-ui: $(VENV)/developing
	command -v "$${CHROMIUM:-chromium}" || $(call APT_INSTALL,chromium openssl)
	fc-list --quiet Inter || $(call APT_INSTALL,fontconfig fonts-inter)
	test -e /usr/lib/nginx/modules/ngx_stream_module.so || $(call APT_INSTALL,nginx libnginx-mod-stream)
	$(INSTALL) --group ui
	$(BIN)/python -m pytest tests/stages/ui

## curl, Node.js, Java, Chromium, nginx and Prometheus against the HTTP gateway, with and without TLS
test-clients: $(VENV)/developing
	command -v "$${CHROMIUM:-chromium}" || $(call APT_INSTALL,chromium)
	command -v curl && command -v javac && command -v nginx && command -v prometheus \
		|| $(call APT_INSTALL,curl default-jdk-headless nginx prometheus)
	$(INSTALL) --group ui
	$(BIN)/python -m pytest tests/stages/clients

## validate and run examples/deploy, and install a cluster under systemd in containers; needs root
test-deploy: $(VENV)/developing
	command -v systemd-analyze && command -v ps && command -v rclone && command -v ip && command -v sshd && command -v sudo \
		&& /usr/bin/python3 -c "import ensurepip" || $(call APT_INSTALL,systemd procps python3-venv rclone iproute2 openssh-server sudo)
	$(INSTALL) --group deploy
	$(BIN)/python -m pytest tests/stages/deploy

export LAB_CACHE ?= $(CURDIR)/build/containers

## install Kubernetes' control plane, Helm, Compose and buildah; needs root and micromamba
container-deps:
	command -v buildah && command -v debootstrap && command -v nft && command -v ip \
		|| $(call APT_INSTALL,buildah debootstrap nftables iproute2)
	test -x $(LAB_CACHE)/tools/bin/helm || micromamba create --yes --prefix $(LAB_CACHE)/tools --override-channels \
		--channel conda-forge kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16 kubernetes-helm=4.2.0 \
		docker-compose=5.5.1

# PLAIN=1 tests the image as the Dockerfile built it. REUSE=1 keeps the last such build.
## the image, Compose and the Helm chart; STORIES=WORD selects tests, TREE=DIR takes prebuilt code; needs root
test-containers: $(VENV)/developing $(if $(TREE),,$(COMPILE))
	$(INSTALL) --group deploy
	$(BIN)/python -m tests.containers images $(if $(REUSE),--reuse) $(if $(TREE)$(COMPILE),--tree $(or $(TREE),$(COMPILED)))
	$(BIN)/python -m pytest tests/stages/containers $(if $(STORIES),-k "$(STORIES)")

## clusters, clients, REST and the status page behind examples/deploy/nginx.conf; needs root
test-nginx: $(VENV)/developing
	test -e /usr/lib/nginx/modules/ngx_stream_module.so || $(call APT_INSTALL,nginx libnginx-mod-stream)
	$(BIN)/python -m pytest tests/stages/nginx

## rolling restarts of gateways under load, behind examples/deploy/haproxy.cfg and behind nginx
test-balancers: $(VENV)/developing
	command -v haproxy && test -e /usr/lib/nginx/modules/ngx_stream_module.so \
		|| $(call APT_INSTALL,haproxy nginx libnginx-mod-stream)
	$(BIN)/python -m pytest tests/stages/balancers

## the blocking client in Django, gunicorn, Celery and a notebook; embedded hosts; PLAIN=1 needs no compiler
test-frameworks: $(VENV)/developing $(COMPILE)
	command -v redis-server || $(call APT_INSTALL,redis-server)
	$(INSTALL) --group frameworks
	$(PYTEST_WITH_FRAMEWORKS) tests/stages/frameworks

# Each web application runs on Redis first, to show that only its settings change.
## Django, Flask-Limiter, slowapi and py-key-value, with a leader killed under load
test-adapters: $(VENV)/developing $(COMPILE)
	command -v redis-server || $(call APT_INSTALL,redis-server)
	$(INSTALL) --group adapters --editable ".[django,key-value,limits]"
	$(PYTEST_WITH_FRAMEWORKS) tests/stages/adapters

### Benchmarks (compiled; PLAIN=1 measures plain Python)

# "make bench QUICK=1", or "make bench BENCH='--systems shardraft,etcd --only puts'" for a part.
## compare with the other systems that are installed; 80 minutes, or 20 with QUICK=1
bench: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench $(if $(QUICK),--quick) $(BENCH)
	$(if $(BENCH),,$(MAKE) bench-fleet bench-scaling)

## a part of make bench: the cost of many idle clients, beside etcd; BENCH=--help
bench-fleet: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.fleet $(if $(QUICK),--rounds 1) $(BENCH)

## the last part of make bench: calls of 3 and 12 hosts under equal CPU quotas
bench-scaling: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.capacity.hosts $(if $(QUICK),--quick) $(BENCH)

# Debian starts servers when it installs them; the benchmark starts its own, so stop those if you do not want them.
## install the other systems, as far as pip has them
bench-deps: $(VENV)/benching
	$(INSTALL) --group bench-peers
	@echo "for the rest, on Debian: apt-get install --no-install-recommends redis-server nats-server nghttp2-client"

# Published tables always measure the compiled build, so PLAIN has no effect.
## measure and publish the tables of docs/reference/performance.md that predate this release, or TABLES='tls shards'
tables: bench-deps compiled
	$(COMPILED_FIRST) $(BIN)/python -m bench.tables $(TABLES)

## each feature through each client, HTTP and the commands, beside etcd; BENCH=--help
bench-interfaces: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.interfaces $(if $(QUICK),--rounds 1) $(BENCH)

## puts per second on this machine
bench-puts: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench --quick --systems shardraft --only puts,batches

## a CPU profile of puts
bench-profile: $(VENV)/benching $(COMPILE)
	$(INSTALL) py-spy
	$(AS_COMPILED) $(BIN)/python -m bench.profile_puts $(BENCH)

## replication delay at learners compared with etcd and Redis, and failover time
bench-tree: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.read_tree $(BENCH)
	$(if $(BENCH),,$(MAKE) bench-learners)

## the last part of make bench-tree: where reads go, and reads of 1 and 4 learners under equal CPU quotas
bench-learners: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.capacity.learners $(if $(QUICK),--quick) $(BENCH)

## reads of router.open_replica compared with redis-py; needs redis-server
bench-replica: $(VENV)/benching $(COMPILE)
	$(INSTALL) redis hiredis
	$(AS_COMPILED) $(BIN)/python -m bench.local_replica $(BENCH)

## puts and gets of open_local compared with sqlite3
bench-local: $(VENV)/running $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.local_store $(BENCH)

## commands of router.machine compared with puts and PySyncObj
bench-machines: $(VENV)/benching $(COMPILE)
	$(INSTALL) pysyncobj
	$(AS_COMPILED) $(BIN)/python -m bench.machines $(BENCH)

## CPU, memory and the longest turn with 8 to 1,024 shards; QUICK=1, BENCH=--help
bench-shards: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.shards $(if $(QUICK),--quick) $(BENCH)

## each operation at 1 and 10 million keys, cached and not; needs 15 GiB of disk space
bench-size: $(VENV)/running $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.size $(if $(QUICK),--keys 100000) $(BENCH)

## shardraft beside etcd with syncs of 2 ms to 2 s; needs make bench-deps and Linux 5.19
bench-slow-disks: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.slow_disks $(BENCH)

## the cost of 1,200 simulated learners to a leader
large-tree: $(VENV)/running
	$(BIN)/python -m bench.large_tree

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

# This group includes two others.
$(VENV)/developing: $(VENV)/running pyproject.toml
	$(INSTALL) --group dev
	@touch $@ $(VENV)/benching $(VENV)/compiling
