# Each target installs the packages that it needs into .venv, so you only need Python 3.15 and make.
# `make help` prints the comments that begin with two hashes. docs/internals/testing.md describes the test targets.
PYTHON ?= python3
VENV := .venv
PY := $(VENV)/bin/python
DEV := $(VENV)/.installed

# A few targets also need Python 3.14, for packages that have no build for 3.15.
PYTHON_3_14 ?= python3.14

# Tests and benchmarks start many processes, which start faster if the compiled modules are cached.
unexport PYTHONDONTWRITEBYTECODE

# LOG=etcd keeps the log in three temporary etcd servers, for demo, test, kill9, upgrade and nemesis.
LOG ?=
WITH_LOG := $(if $(LOG),--log $(LOG))

# SHARDS=4 sets the number of shards for demo, kill9 and upgrade. With any value, test uses four.
SHARDS ?=
WITH_SHARDS := $(if $(SHARDS),--shards $(SHARDS))

# IMITATE=macos runs demo, test or test-all under an imitation of macOS. See docs/internals/testing.md.
IMITATION := $(if $(IMITATE),-m tests.support.imitation $(IMITATE))

## Getting started
.PHONY: help demo shop docs

help: ## List the targets
	@awk -F ':.*## ' '/^## / { print "\n" substr($$0, 4) } \
		/^[a-z0-9-]+:.*## / { printf "  %-18s%s\n", $$1, $$2 }' Makefile

# SCENES="leader service disk" selects the failures. DB=postgres, mariadb or mysql uses temporary database servers.
SCENES ?= leader
DB ?=
DEMO_EXTRAS := $(addprefix $(VENV)/.extra-,$(DB:postgres=postgresql) $(if $(LOG),etcd))
demo: $(VENV)/.installed-library $(DEMO_EXTRAS) ## Place orders across two services, kill the leader, audit the result
	@$(PY) $(IMITATION) -m examples.demo --scenes $(SCENES) $(WITH_SHARDS) $(WITH_LOG) $(if $(DB),--db $(DB))

shop: $(DEV) ## Run two web services that share transactions, until Ctrl-C (needs PostgreSQL and Redis)
	@$(PY) -m examples.shop

# A broken link is an error. To preview pages while you edit them, run `.venv/bin/mkdocs serve`.
docs: $(VENV)/.group-docs ## Build the documentation site
	NO_MKDOCS_2_WARNING=1 $(PY) -m mkdocs build --strict
	@echo "Open build/site/index.html"

## Everyday checks
.PHONY: format lint test test-all test-fallback coverage

format: $(DEV) ## Format the code and the Markdown files
	$(PY) -m ruff check --fix-only .
	$(PY) -m ruff format .
	$(VENV)/bin/rumdl fmt .

lint: $(DEV) ## Check the style and the types
	@status=0; \
	for check in "ruff check ." "ruff format --check ." "rumdl check ." mypy; do \
		echo "$$check"; $(VENV)/bin/$$check || status=1; \
	done; \
	exit $$status

# Tests often wait, so there is one more worker than there are processors.
WORKERS ?= $(shell expr $$(getconf _NPROCESSORS_ONLN) + 1)
IN_PARALLEL := --quiet --numprocesses $(WORKERS) --dist worksteal

# By default, the contract suite runs on local() and on a sample of its other configurations, which are called cells.
# CELLS=etcd, for example, runs only that suite, in the cells of one kind of cluster.
CELLS ?= $(or $(LOG),$(if $(SHARDS),shards))
test: $(VENV)/.group-test ## Run the quick suite, in about three minutes; ARGS is passed to pytest
	$(PY) $(IMITATION) -m pytest $(IN_PARALLEL) --suite quick $(if $(CELLS),--cells $(CELLS) tests/contract) $(ARGS)

# Ray has no build for Python 3.15, and uWSGI can be built only if Python has a shared library to link it with. The tests
# of what this Python lacks are left to test-fallback. FALLBACK is the expression for their markers.
HAS_LIBPYTHON := $(shell $(PYTHON) -c 'import glob, sysconfig; \
	print(*glob.glob("{LIBDIR}/libpython{LDVERSION}.[sd]*".format_map(sysconfig.get_config_vars())))' 2>/dev/null)
FALLBACK := ray$(if $(HAS_LIBPYTHON),, or uwsgi)
SERVERS := $(VENV)/.group-test-servers $(if $(HAS_LIBPYTHON),$(VENV)/.group-uwsgi)

# The timeout is generous because it only has to catch a test that hangs, and the slow tests slow each other down.
ALL_TESTS := $(IN_PARALLEL) --cells all --timeout 600 -m "not ($(FALLBACK))"
test-all: $(DEV) $(SERVERS) ## Run the tests with every driver, framework and kind of cluster
	$(PY) $(IMITATION) -m pytest $(ALL_TESTS) $(ARGS)

FALLBACK_VENV := build/fallback
test-fallback: ## Run the remaining tests on Python 3.14: Ray's, and uWSGI's if this Python cannot link it
	@$(MAKE) --silent PYTHON=$(PYTHON_3_14) VENV=$(FALLBACK_VENV) $(FALLBACK_VENV)/.group-test-fallback \
		$(if $(HAS_LIBPYTHON),,$(FALLBACK_VENV)/.group-uwsgi)
	$(FALLBACK_VENV)/bin/python -m pytest --quiet --timeout 600 -m "$(FALLBACK)" tests/project/test_docs.py \
		tests/integration/test_application_servers.py tests/integration/test_uwsgi.py $(ARGS)

coverage: $(DEV) $(SERVERS) ## Measure the branch coverage of the tests, including child processes
	$(PY) -m coverage erase
	$(PY) -m coverage run -m pytest $(ALL_TESTS) $(ARGS)
	$(PY) -m coverage combine --quiet
	$(PY) -m coverage report
	$(PY) -m coverage html

## Simulation and planted bugs
.PHONY: simulate simulate-http simulate-mistakes mutants conditions

# SEEDS is a number of seeds, or, for simulate, a range such as 100-200.
# TWICE is the number of seeds that run a second time, to check that they are deterministic.
SEEDS ?= 1000
TWICE ?= 40
simulate: $(VENV)/.installed-library ## Simulate clusters under random faults
	$(PY) -m tests.simulation.campaign --seeds $(SEEDS) --twice $(TWICE) $(ARGS)

simulate-http: $(DEV) ## Simulate web services that share transactions
	$(PY) -m tests.simulation.web_services --seeds $(SEEDS)

simulate-mistakes: $(VENV)/.installed-library ## Check that the testing guide's settings find six classic mistakes
	$(PY) -m tests.simulation.mistakes

mutants: $(DEV) ## Check that the tests detect each planted bug
	$(PY) -m tests.mutants $(ARGS)

# For example: ARGS="--mutate=coordlib/machine/locks.py tests/unit/machine"
conditions: $(DEV) ## Find the conditions in a module that no test depends on
	$(PY) -m pytest -q -p tests.mutants.conditions -m "not slow" $(ARGS)

## Real faults
.PHONY: nemesis kill9 upgrade duplicates bank shop-faults database-crashes database-failovers overload powercuts
.PHONY: memory-limits shop-tasks systemd

MINUTES ?= 3
RIG := $(PY) -m tests.faults.rig

nemesis: $(DEV) ## Inject every kind of fault into real processes (some faults need root)
	$(RIG) $(WITH_LOG) --members 3
	$(RIG) $(WITH_LOG) --members 5
	$(RIG) $(WITH_LOG) --workload aggregates

KILLS := kill-leader,kill-random,kill-several,kill-all,kill-member,pause,pause-member
ETCD_KILLS := ,etcd-kill,etcd-kill-both,etcd-lease
kill9: $(DEV) ## Kill and pause members, and check that no acknowledged write is lost
	$(RIG) --minutes $(MINUTES) --network proxy --faults $(KILLS)$(if $(LOG),$(ETCD_KILLS)) $(WITH_SHARDS) $(WITH_LOG)

FROM ?= HEAD
upgrade: $(DEV) ## Upgrade a busy cluster from the commit FROM, one host at a time, with a rollback on the way
	$(RIG) --minutes $(MINUTES) --network proxy --faults upgrade --from $(FROM) $(WITH_SHARDS) $(WITH_LOG) $(ARGS)

duplicates: $(DEV) ## Kill, pause and fork processes that mint ids, and check that no id repeats
	$(RIG) --minutes $(MINUTES) --workload ids --clients 5

bank: $(DEV) ## Kill and disconnect processes that transfer money (needs PostgreSQL)
	$(RIG) --minutes $(MINUTES) --workload bank

shop-faults: $(DEV) ## Drop, duplicate and delay the shop's HTTP requests (needs PostgreSQL and Redis)
	$(RIG) --minutes $(MINUTES) --workload shop

shop-tasks: $(DEV) ## Check that every order gets its task through crashes and outages (needs PostgreSQL and Redis)
	$(PY) -m tests.faults.shop_tasks $(ARGS)

# Django can use only one driver for each database in a process, so there are two runs of CRASHES crashes each.
# ARGS="--only MySQL" aims all the crashes and freezes at one server.
CRASHES ?= 100
database-crashes: $(DEV) $(VENV)/.extra-mysqlclient ## Kill and freeze PostgreSQL, MariaDB and MySQL during commits
	$(PY) -m tests.faults.database_crashes --crashes $(CRASHES) $(ARGS)
	$(PY) -m tests.faults.database_crashes --crashes $(CRASHES) --django-on-psycopg2 --django-on-pymysql $(ARGS)
	$(MAKE) database-failovers ARGS=

# There are FAILOVERS of each kind. ARGS="--standby synchronous" chooses one kind, and "--server MySQL" another server.
# The SWITCHOVERS, each followed by a restart of the primary, always run on both servers, and need HAProxy.
FAILOVERS ?= 20
SWITCHOVERS ?= 10
database-failovers: $(DEV) ## Fail over, switch over and restart replicated databases during commits
	$(PY) -m tests.faults.database_failovers --failovers $(FAILOVERS) $(ARGS)
	$(PY) -m tests.faults.database_failovers --failovers $(SWITCHOVERS) --planned --server PostgreSQL
	$(PY) -m tests.faults.database_failovers --failovers $(SWITCHOVERS) --planned --server MySQL

overload: $(DEV) ## Overload a cluster tenfold, and check that another client keeps its lock
	$(PY) -m tests.faults.overload $(ARGS)

memory-limits: $(DEV) ## Fill the state of members that have little memory, and check that none is killed (needs root)
	$(PY) -m tests.faults.memory_limits $(WITH_SHARDS) $(ARGS)

CUTS ?= 1000
powercuts: $(DEV) ## Simulate power cuts on a real file system (needs root)
	$(PY) -m tests.faults.powercuts --cuts $(CUTS)

# To run only some scenarios, name them, as in ARGS="timer reboot".
systemd: $(DEV) ## Run the deployment guide's units under a real systemd on three hosts (needs root on Debian)
	$(PY) -m tests.faults.systemd $(ARGS)

## Compatibility
.PHONY: servers versions orm-suites orm-suites-sqlalchemy orm-suites-django

servers: $(DEV) $(SERVERS) ## Run every application server with every framework (needs PostgreSQL and Redis)
	REQUIRE_DATABASES=1 $(PY) -m pytest --verbose --all-frameworks -m "not ($(FALLBACK))" \
		tests/integration/test_application_servers.py $(ARGS)
	$(if $(HAS_LIBPYTHON),,REQUIRE_DATABASES=1 $(MAKE) test-fallback ARGS=--all-frameworks)

# These environments deliberately ignore constraints.txt. The oldest drivers have wheels only up to Python 3.14.
ADAPTERS := aiohttp|asyncpg|django|mariadb|mysqlclient|postgresql|psycopg2|sqlalchemy
OLDEST := $(shell sed -nE 's/^($(ADAPTERS)) = \["([A-Za-z0-9-]+)[^>]*>=([0-9.]+).*/\2==\3/p' pyproject.toml)
OLDEST += celery==5.4.0 dramatiq==1.17.0 huey==2.5.1 rq==2.6.1 # django-rq needs this version of RQ
DATABASE_TESTS := tests/integration/databases
versions: versions-oldest versions-newest ## Test the oldest and newest ORMs and drivers (needs the database servers)
versions-%:
	$(if $(filter oldest,$*),$(PYTHON_3_14),$(PYTHON)) -m venv --clear build/$@
	build/$@/bin/pip install --quiet --editable '.[mysqlclient]' --group test-integrations \
		$(if $(filter oldest,$*),$(OLDEST))
	build/$@/bin/pip list | grep -iE '^(asyncpg|django|mysqlclient|psycopg|psycopg2-binary|pymysql|sqlalchemy) '
	REQUIRE_DATABASES=1 REQUIRE_MYSQLCLIENT=1 build/$@/bin/pytest $(IN_PARALLEL) $(DATABASE_TESTS) tests/integration/web \
		tests/integration/effects $(ARGS)
	REQUIRE_DATABASES=1 build/$@/bin/python -m pytest --quiet -p tests.support.django_on_psycopg2 \
		-k 'django and not mariadb and not mysql and not django-pool' \
		$(DATABASE_TESTS)/test_django.py $(DATABASE_TESTS)/test_differential.py $(ARGS)

# DRIVER is psycopg, psycopg2 or asyncpg. Django does not support asyncpg.
DRIVER ?= psycopg
pinned = $(shell sed -n 's/^$(1)==/$(1)-/p' constraints.txt)
ORM_SUITES := orm-suites-sqlalchemy $(if $(filter asyncpg,$(DRIVER)),,orm-suites-django)
orm-suites: $(ORM_SUITES) ## Run SQLAlchemy's and Django's own tests inside transactions (needs PostgreSQL)
orm-suites-sqlalchemy: build/orm-suites/$(call pinned,sqlalchemy)/.unpacked $(DEV)
	@$(PY) -m tests.orm_suites sqlalchemy $(<D) --driver $(DRIVER)
orm-suites-django: build/orm-suites/$(call pinned,django)/.unpacked $(DEV)
	@$(PY) -m tests.orm_suites django $(<D) --driver $(DRIVER)
build/orm-suites/%/.unpacked: | $(VENV)/.created
	$(PY) -m pip download --quiet --no-deps --no-binary django,sqlalchemy --dest build/orm-suites $(subst -,==,$*)
	tar -xzf $(@D).tar.gz -C build/orm-suites
	@touch $@

## Benchmarks (ARGS=--publish updates the figures in the documentation)
.PHONY: bench soak growth failover

# The benchmark prefers the system's Python, because distributions optimise their builds and pyenv by default does not.
# To run only some tables, name them, as in ARGS="locks maps". The modelled tables need root. ARGS=--publish runs every
# row, and needs etcd 3.5 or later first on the PATH. See docs/reference/performance.md.
SYSTEM_PYTHON = $(shell PATH=$$(getconf PATH) command -v python3)
BENCH_PYTHON ?= $(shell $(SYSTEM_PYTHON) -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null \
	&& echo $(SYSTEM_PYTHON) || echo $(PYTHON))
BENCH_VENV = build/bench-$(subst /,-,$(BENCH_PYTHON))
bench: ## Compare coordlib with etcd, PostgreSQL, Redis and ZooKeeper, in up to 30 minutes
	@$(MAKE) --silent PYTHON=$(BENCH_PYTHON) VENV=$(BENCH_VENV) $(BENCH_VENV)/.group-test-integrations
	@$(BENCH_VENV)/bin/python -m benchmarks $(ARGS)

soak: MINUTES = 30
soak: $(DEV) ## Check that memory, descriptors and disk usage level off under 30 minutes of load
	@$(PY) -m benchmarks.soak --minutes $(MINUTES) $(ARGS)

growth: $(DEV) ## Plot lock latency, memory and restart time against the size of the state
	@$(PY) -m benchmarks.growth $(ARGS)

failover: $(DEV) ## Count the second holders of each system's lock when its servers fail, in about 10 minutes
	@$(PY) -m benchmarks.failover $(ARGS)

## Maintenance
.PHONY: hooks update-pins clean

hooks: $(DEV) $(VENV)/.group-maintenance ## Install a Git hook that formats and lints before each commit
	$(PY) -m pre_commit install

# UPGRADE= only adds and removes pins after a change to pyproject.toml. UPGRADE="-P ruff" upgrades one package.
UPGRADE ?= --upgrade
GROUPS := test-integrations test-servers test-fallback uwsgi lint release maintenance docs
update-pins: | $(VENV)/.created ## Pin the newest version of every package in constraints.txt
	$(PY) -m pip install --quiet --constraint constraints.txt uv
	echo '--editable .' | $(PY) -m uv pip compile --quiet --universal --python-version 3.14 --no-annotate $(UPGRADE) \
		--all-extras $(addprefix --group ,$(GROUPS)) --no-emit-package coordlib \
		--custom-compile-command "make update-pins" --output-file constraints.txt pyproject.toml -

clean: ## Delete .venv, the caches and all build output
	rm -rf $(VENV) build dist .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# Unlike pip's --constraint option, these variables also pin the build backend, in old and new versions of pip. Compiling
# would take most of the time, and most of the installed modules are never imported.
export PIP_DISABLE_PIP_VERSION_CHECK := 1
INSTALL := PIP_CONSTRAINT=constraints.txt PIP_BUILD_CONSTRAINT=constraints.txt $(PY) -m pip install --quiet --no-compile

# Each of these rules creates its marker file last, so that an interrupted installation is repeated.
$(VENV)/.created:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' \
		|| { echo "coordlib needs Python 3.14 or later. Choose one, as in: make PYTHON=python3.15 test" >&2; exit 1; }
	$(PYTHON) -m venv $(VENV)
	@touch $@

$(VENV)/.installed-library: pyproject.toml constraints.txt | $(VENV)/.created
	$(INSTALL) --editable .
	@touch $@

$(VENV)/.extra-%: pyproject.toml constraints.txt | $(VENV)/.created
	$(INSTALL) --editable '.[$*]'
	@touch $@

$(VENV)/.group-%: pyproject.toml constraints.txt | $(VENV)/.created
	$(INSTALL) --editable . --group $*
	@touch $@

$(DEV): pyproject.toml constraints.txt | $(VENV)/.created
	$(INSTALL) --editable . --group test-integrations --group lint
	@touch $@

# CI needs all of these packages, and uv installs them much faster than pip. EXTRAS is a comma-separated list.
.PHONY: install-for-ci
CI_GROUPS := test-integrations lint test-servers release docs
install-for-ci: | $(VENV)/.created
	$(INSTALL) uv
	$(PY) -m uv pip install --quiet --constraints constraints.txt --build-constraints constraints.txt \
		--editable '.[$(EXTRAS)]' $(addprefix --group ,$(CI_GROUPS))
	@touch $(DEV) $(addprefix $(VENV)/.,installed-library extra-postgresql $(addprefix group-,$(CI_GROUPS)))
