from __future__ import annotations

import pytest

from corpus.case import CORPUS
from kvtop.formats.read import open_profile
from kvtop.model.profile.application import ApplicationFinder, find_application, with_application
from kvtop.model.profile.categories import Category, category
from kvtop.model.profile.frames import (
    Frame,
    frame_from_source,
    javascript_frame,
    make_frame,
    managed_frame,
)
from kvtop.model.profile.matching import move_stacks
from kvtop.model.profile.model import Profile
from kvtop.model.profile.packages import installed_package
from kvtop.model.profile.stacks import StackTable

DEBIAN = "/usr/lib/python3/dist-packages"
RUNPY = managed_frame("_run_code", "<frozen runpy>")
IMPORT = managed_frame("_find_and_load", "<frozen importlib._bootstrap>")
VIEW = managed_frame("view", "/srv/shop/views.py")
NODE_LOADER = javascript_frame("executeUserEntryPoint", "node:internal/modules/run_main", 1)


def installed(name, file, prefix="/venv/lib/python3.13/site-packages"):
    return managed_frame(name, f"{prefix}/{file}")


def script(path):
    return managed_frame("<module>", path)


def npm(name, file):
    return javascript_frame(name, f"/srv/node_modules/{file}", 1)


CLICK = installed("invoke", "click/core.py")
SERVE = installed("serve", "datasette/cli.py")
FACETS = installed("suggest", "datasette/facets.py")
UVICORN = installed("run_asgi", "uvicorn/server.py")
GUNICORN = installed("handle", "gunicorn/workers/sync.py")
FLASK = installed("wsgi_app", "flask/app.py")
ORDERS = installed("orders", "shop/views.py")
RUNNER = installed("run_job", "runner/jobs.py")
PANDAS = installed("read_csv", "pandas/io.py")


class Run:
    def __init__(self, command=""):
        self.table = StackTable()
        self.finder = ApplicationFinder(self.table)
        self.finder.add_command(1, command)
        self.stacks = []

    def sample(self, *frames: Frame, times=1, pid=1):
        self.stacks.append(self.table.stack_id(list(map(self.table.intern, frames))))
        for _ in range(times):
            self.finder.add_sample(pid, self.stacks[-1])
        return self

    @property
    def application(self):
        return application_in(self.table, self.stacks)


def application_in(table, stacks):
    frames = (frame for stack in stacks for frame in table.resolved(stack))
    return {frame.symbol for frame in frames if category(frame) is Category.APPLICATION}


@pytest.mark.parametrize(
    "command",
    [
        "datasette big.db",
        "/venv/bin/python3 /venv/bin/datasette serve big.db",
        "python3.13 -X perf -u -m datasette big.db",
        "env TZ=UTC .venv/bin/datasette",
        "python /venv/lib/python3.13/site-packages/datasette/cli.py",
    ],
)
def test_the_package_that_the_command_names_is_the_application(command):
    assert Run(command).sample(UVICORN, FACETS, PANDAS).application == {"suggest"}


@pytest.mark.parametrize(
    ("stack", "application"),
    [
        ([script("/venv/bin/ds"), CLICK, SERVE, UVICORN], {"serve"}),
        ([script("/venv/bin/http"), installed("main", "httpie/core.py"), PANDAS], {"main"}),
        ([RUNPY, installed("<module>", "datasette/__main__.py"), SERVE], {"<module>", "serve"}),
        (
            [script("/venv/bin/sphinx-build"), IMPORT, installed("<module>", "sphinx/cmd.py")],
            {"<module>"},
        ),
        (
            [
                script("/usr/bin/borg"),
                installed("go", "borg/a.py", DEBIAN),
            ],
            {"go"},
        ),
        ([NODE_LOADER, npm("compile", "typescript/lib/tsc.js"), npm("x", "a/b.js")], {"compile"}),
        (
            [
                managed_frame("<main>", "/lib/gems/jekyll-4.3.1/exe/jekyll", 0, "ruby"),
                managed_frame("parse", "/var/lib/gems/3.1.0/gems/liquid-4.0.4/lib/liquid.rb"),
            ],
            {"<main>"},
        ),
        (
            [
                managed_frame("Server.main", "org/h2/tools/Server.java"),
                managed_frame("Logger.info", "org/slf4j/Logger.java"),
            ],
            {"Server.main"},
        ),
        (
            [
                frame_from_source("/go/pkg/mod/a.io/tool@v1.0.0/main.go", 1, "main.main"),
                frame_from_source("/go/pkg/mod/a.io/tool@v1.0.0/x/x.go", 1, "a.io/tool/x.Do"),
                frame_from_source("/go/pkg/mod/b.io/lib@v1.0.0/y.go", 1, "b.io/lib.Do"),
            ],
            {"main.main", "a.io/tool/x.Do"},
        ),
    ],
)
def test_the_package_in_which_a_stack_begins_is_the_application(stack, application):
    assert Run().sample(*stack).application == application


@pytest.mark.parametrize(
    ("command", "frame"),
    [
        ("node /srv/node_modules/.bin/eslint .", npm("lint", "eslint/lib/linter.js")),
        ("node -r hook ../node_modules/eslint/bin/eslint.js", npm("lint", "eslint/lib/a.js")),
        ("node /usr/local/bin/eleventy", npm("lint", "@11ty/eleventy/src/a.js")),
        ("node /usr/bin/npm", javascript_frame("lint", "/usr/share/nodejs/npm/lib/a.js", 1)),
        ("php vendor/bin/psalm", managed_frame("lint", "/srv/vendor/vimeo/psalm/src/A.php")),
        ("php /usr/bin/composer", managed_frame("lint", "/usr/share/php/Composer/A.php")),
    ],
)
def test_other_runtimes_launch_packages_too(command, frame):
    assert Run(command).sample(frame).application == {"lint"}


@pytest.mark.parametrize(
    ("command", "stack"),
    [
        ("python pandas.py", [PANDAS]),
        ("python report.py pandas", [PANDAS]),
        ("python -c pandas", [PANDAS]),
        ("python bin/report", [script("/srv/bin/report"), PANDAS]),
        ("", [script("/srv/bin/pandas-report"), IMPORT, installed("<module>", "pandas/a.py")]),
        ("", [script("/venv/bin/report"), IMPORT, installed("<module>", "pandas/a.py")]),
        ("", [script("/venv/bin/shop"), CLICK, VIEW, PANDAS]),
        ("php bin/console", [managed_frame("run", "/srv/vendor/symfony/console/A.php")]),
        ("pip list", [installed("parse", "pip/_vendor/packaging/version.py")]),
    ],
)
def test_a_package_that_a_program_only_uses_is_a_library(command, stack):
    assert Run(command).sample(*stack).application <= {"view"}


@pytest.mark.parametrize("package", ["@eslint/js", "eslint-plugin-import", "@vue/eslint-config"])
def test_a_package_that_is_named_after_the_application_is_a_part_of_it(package):
    stack = npm("lint", "eslint/a.js"), npm("load", f"{package}/a.js"), npm("x", "eslinter/a.js")

    assert Run("eslint .").sample(*stack).application == {"lint", "load"}


def test_a_child_with_the_name_of_a_library_does_not_make_it_the_application():
    run = Run("python release.py")
    run.finder.add_command(2, "git log")

    assert run.sample(installed("log", "git/repo.py")).application == set()


def test_a_common_host_is_a_library_before_the_users_code_has_run():
    run = Run("/venv/bin/gunicorn app:app").sample(script("/venv/bin/gunicorn"), GUNICORN, FLASK)

    assert run.application == set()


@pytest.mark.parametrize(
    "command",
    [
        "gunicorn -k pandas --preload shop.wsgi:app",
        "gunicorn -k pandas shop:create_app()",
        "gunicorn -k pandas shop",
        "gunicorn: worker [shop.wsgi:app]",
        "uwsgi --module=shop.wsgi",
        "runner shop.jobs:queue",
    ],
)
def test_an_installed_package_that_a_host_is_given_is_the_application(command):
    assert Run(command).sample(RUNNER, GUNICORN, FLASK, ORDERS, PANDAS).application == {"orders"}


def test_a_package_that_a_host_launches_is_the_application():
    run = Run("coverage run -m datasette").sample(installed("run", "coverage/cmdline.py"))

    assert run.sample(RUNPY, SERVE).application == {"serve"}


def test_a_package_that_runs_the_file_that_it_is_given_is_a_host():
    assert Run("runner shop/views.py").sample(RUNNER, VIEW).application == {"view"}


def test_a_package_that_mostly_runs_the_users_code_is_a_host_for_good():
    run = Run("runner").sample(RUNNER, times=50).sample(RUNNER, VIEW, times=50)

    assert run.sample(RUNNER, times=1000).application == {"view"}


@pytest.mark.parametrize(
    ("beneath", "times"),
    [
        ([VIEW], 30),
        ([IMPORT, VIEW], 1000),
        ([managed_frame("view", "/srv/templates/table.html")], 1000),
    ],
)
def test_a_plug_in_an_import_or_a_template_does_not_make_a_host(beneath, times):
    run = Run("datasette").sample(FACETS, times=200).sample(FACETS, *beneath, times=times)

    assert run.application == {"suggest", "view"}


def test_code_that_mypyc_has_compiled_belongs_to_its_package():
    binary = "30fcd237__mypyc.cpython-311-x86_64-linux-gnu.so"
    names = ["black.format_str [mypyc]", "parse.Parser.shift [mypyc]"]
    run = Run("black a.py").sample(installed("<module>", "black/__main__.py"))

    run.sample(*(make_frame(name, binary) for name in names))

    assert run.application == {"<module>", *names}


def test_earlier_stacks_follow_the_decision_and_keep_their_ids():
    run = Run().sample(FACETS)
    renames = run.table.rename_count

    run.sample(script("/venv/bin/datasette"), CLICK, SERVE).sample(FACETS)

    (frame,) = run.table.resolved(run.stacks[0])
    assert category(frame) is Category.APPLICATION
    assert run.stacks[0] == run.stacks[-1]
    assert run.table.intern(frame) == run.table.intern(FACETS)
    assert run.table.rename_count == renames + 1


def test_frames_of_the_application_can_be_dropped():
    table = Run("datasette").sample(FACETS).table

    table.compact()
    table.compact()

    assert table.frame_count == 0


def test_a_comparison_keeps_the_application():
    run, table = Run("datasette").sample(FACETS), StackTable()

    assert application_in(table, move_stacks(run.table, table, run.stacks).values()) == {"suggest"}


@pytest.mark.parametrize(("hosted", "application"), [(30, {"suggest", "serve"}), (900, set())])
def test_the_order_of_the_stacks_in_a_file_does_not_matter(hosted, application):
    table = StackTable()
    stacks = [FACETS, VIEW], [FACETS], [script("/venv/bin/datasette"), SERVE]
    ids = [table.stack_id(list(map(table.intern, stack))) for stack in stacks]

    find_application(Profile.from_counts(table, dict(zip(ids, (hosted, 500, 1), strict=True))))

    assert application_in(table, ids) == {"view", *application}


def test_a_recording_of_an_installed_program_has_its_application():
    profile = open_profile(str(CORPUS / "recordings" / "datasette-facets.kvtop"))

    frames = map(profile.table.frame, profile.frame_ids)
    own = {installed_package(frame) for frame in frames if category(frame) is Category.APPLICATION}
    assert own == {"datasette"}


def test_a_file_of_another_profiler_has_its_application(tmp_path):
    path = tmp_path / "py-spy.folded"
    path.write_text(f"_run_code (<frozen runpy>:8);serve ({SERVE.file}:1) 5\n")

    profile = open_profile(str(path))

    assert application_in(profile.table, profile.counts) == {"serve"}


def test_a_thread_dump_has_the_same_application():
    ((server, facets),) = with_application("datasette big.db", [[UVICORN, FACETS]])

    assert (category(server), category(facets)) == (Category.LIBRARY, Category.APPLICATION)
