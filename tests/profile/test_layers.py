"""Classification of stacks into layers, and validation of rules files."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.config.layer_rules import BUILT_IN
from kvtop.profile.frames import Frame, FrameKind, make_frame
from kvtop.profile.layers import BUILT_IN_LAYERS, Layers, RuleError, layer_names, parse_rules
from kvtop.profile.stacks import StackTable
from kvtop.util.user_regex import UserPattern

BUILT_IN_RULES = parse_rules(BUILT_IN.read_text())
KERNEL = "[kernel.kallsyms]"
PYTHON = "/usr/lib/libpython3.13.so.1.0"
LIBC = "/usr/lib/libc.so.6"


def make_layers(text: str) -> tuple[StackTable, Layers]:
    table = StackTable()
    return table, Layers(table, parse_rules(text))


def stack(table: StackTable, names: str) -> int:
    """Intern a stack from space-separated function names, root first."""
    return table.stack_id([table.intern(make_frame(name, "/bin/app")) for name in names.split()])


RULES = """
[[rule]]
layer = "transparent"
symbol = '^memcpy$'
[[rule]]
layer = "lock"
name = "held"
symbol = '^wait$'
under = '^worker$'
[[rule]]
layer = "idle"
symbol = '^wait$'
[[rule]]
layer = "network"
name = "socket"
symbol = '^send'
[[rule]]
layer = "scheduler"
symbol = '^switch$'
[[rule]]
layer = "mine"
symbol = '^(work|memcpy)'
"""


@pytest.mark.parametrize(
    ("names", "layer"),
    [
        ("main work send", "network"),
        ("main send work", "mine"),
        ("main send helper", "network"),
        ("main send memcpy", "network"),
        ("main work memcpy", "mine"),
        ("main helper", "other"),
        ("memcpy", "other"),
        ("main worker wait", "lock"),
        ("main wait", "idle"),
        ("main wait helper", "idle"),
        ("main send switch", "scheduler"),
    ],
)
def test_the_first_frame_from_the_leaf_with_a_rule_decides(names: str, layer: str) -> None:
    table, layers = make_layers(RULES)
    assert layers.layer(stack(table, names)) == layer


def test_an_empty_stack_is_other() -> None:
    table, layers = make_layers(RULES)
    assert layers.layer(table.stack_id([])) == "other"


def test_an_object_is_matched_by_its_alias() -> None:
    table, layers = make_layers("[[rule]]\nlayer = 'store'\nobject = '^redis-server$'")
    table.object_aliases["redis-check-rdb"] = "redis-server"
    frame = make_frame("processCommand", "/usr/bin/redis-check-rdb")
    assert layers.layer(table.stack_id([table.intern(frame)])) == "store"


def test_off_cpu_stacks_skip_scheduler_rules() -> None:
    table, layers = make_layers(RULES)
    off_cpu_stack = stack(table, "main send switch")
    assert layers.layer(off_cpu_stack, waiting=True) == "network"
    assert layers.layer(off_cpu_stack) == "scheduler"
    assert layers.layer(stack(table, "main switch"), waiting=True) == "other"


def test_custom_layers_come_between_built_in_ones_and_other() -> None:
    assert layer_names(parse_rules(RULES)) == (
        *("network", "scheduler", "lock", "idle"),
        *("mine", "other"),
    )


@pytest.mark.parametrize(
    ("symbol", "layer"),
    [
        ("__pyx_f_6uvloop_4loop_4Loop__run", "scheduler"),
        ("__pyx_f_6uvloop_4loop_8UVStream__on_read", "network"),
        ("__pyx_f_6uvloop_4loop___uv_stream_on_read", "network"),
    ],
)
def test_uvloop_is_matched_by_its_source_names(symbol: str, layer: str) -> None:
    table = StackTable()
    frames = [table.intern(make_frame(symbol, "/lib/loop.so"))]
    assert Layers(table, BUILT_IN_RULES).layer(table.stack_id(frames)) == layer


def test_user_rules_take_precedence_over_built_in_ones() -> None:
    user_rules = parse_rules("[[rule]]\nlayer = 'payments'\nsymbol = '^tcp_sendmsg$'\n")
    table = StackTable()
    frames = [table.intern(make_frame("tcp_sendmsg", KERNEL))]
    assert Layers(table, BUILT_IN_RULES).layer(table.stack_id(frames)) == "network"
    assert Layers(table, user_rules + BUILT_IN_RULES).layer(table.stack_id(frames)) == "payments"


NAMES = ("main", "work", "send", "wait", "worker", "switch", "memcpy", "x")


@given(st.lists(st.tuples(st.lists(st.sampled_from(NAMES)), st.integers(1, 1000))), st.booleans())
def test_every_sample_is_in_exactly_one_layer(
    stacks: list[tuple[list[str], int]], waiting: bool
) -> None:
    table, layers = make_layers(RULES)
    counts: dict[int, int] = {}
    for names, weight in stacks:
        stack_id = stack(table, " ".join(names))
        counts[stack_id] = counts.get(stack_id, 0) + weight
    split = layers.split(counts, waiting)
    assert split.total == sum(counts.values())
    assert sum(split.layers.values()) == split.total
    assert set(split.layers) <= set(layers.names)


def test_share_is_the_layers_part_of_the_total() -> None:
    table, layers = make_layers(RULES)
    counts = {stack(table, "main send"): 3, stack(table, "main worker wait"): 2}
    assert layers.split(counts).share("network") == 0.6


def test_each_frame_is_matched_once_even_across_compactions() -> None:
    searched: list[str] = []

    class CountingPattern(UserPattern):
        def search(self, text: str) -> object | None:
            searched.append(text)
            return super().search(text)

    table = StackTable()
    layers = Layers(table, parse_rules(RULES, CountingPattern))
    names = [f"f{n % 50}" for n in range(2000)]
    counts = {stack(table, f"main {a} {b}"): 1 for a, b in zip(names, names[7:], strict=False)}
    for _ in range(3):
        layers.split(counts)
        for stack_id in counts:
            table.retain(stack_id)
        table.compact()
    assert 51 <= len(searched) <= 51 * len(layers.rules)


def test_cached_ids_are_discarded_after_a_compaction() -> None:
    table, layers = make_layers(RULES)
    layers.split({stack(table, "main send"): 1})
    for _ in range(3):
        table.compact()
    with pytest.raises(KeyError):
        layers.rule(0)
    assert layers.layer(stack(table, "main send")) == "network"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[[rule]\n", "not valid TOML"),
        ("rules = 1\n", "unknown key 'rules'; only [[rule]] is allowed"),
        ("rule = 1\n", "must be a [[rule]] table"),
        ("[[rule]]\nsymbol = 'a'\n", "rule 1 (line 1): needs a layer"),
        ("[[rule]]\nlayer = 'other'\nsymbol = 'a'\n", "cannot be 'other'"),
        ("\n\n[[rule]]\nlayer = 'x'\n", "rule 1 (line 3): needs a symbol"),
        (
            "[[rule]]\nlayer='x'\nsymbol='a'\n[[rule]]\nlayer='x'\nsymbol='('\n",
            "rule 2 (line 4): symbol '(' is not a valid regex",
        ),
        ("[[rule]]\nlayer='x'\nsymbols='a'\n", "unknown key 'symbols'; choose from file, kind"),
        ("[[rule]]\nlayer='x'\nkind='rust'\n", "kind must be one or more of managed, native"),
        ("[[rule]]\nlayer='x'\nkind=[1]\n", "kind must be a string"),
        ("[[rule]]\nlayer='x'\nsymbol=1\n", "symbol must be a string"),
        ("[[rule]]\nlayer=1\nsymbol='a'\n", "layer must be a string"),
    ],
)
def test_an_invalid_rule_is_reported_with_its_line(text: str, message: str) -> None:
    with pytest.raises(RuleError) as error:
        parse_rules(text)
    assert message in str(error.value)


@given(st.text())
def test_arbitrary_text_gives_rules_or_a_printable_error(text: str) -> None:
    try:
        parse_rules(text)
    except RuleError as error:
        assert str(error).isprintable()


@pytest.mark.parametrize(
    ("old_name", "kind"), [("python", FrameKind.MANAGED), ("glue", FrameKind.INTERPRETER)]
)
def test_old_names_of_frame_kinds_are_accepted(old_name: str, kind: FrameKind) -> None:
    (rule,) = parse_rules(f"[[rule]]\nlayer = 'x'\nkind = '{old_name}'\n")
    assert rule.kinds == {kind}


def test_layer_names_are_sanitized() -> None:
    (rule,) = parse_rules('[[rule]]\nlayer = "a\\u001b[31m"\nsymbol = "x"\n')
    assert rule.layer == "a\\x1b[31m"


# The built-in rules

MAIN = [
    ("_start", "/usr/bin/python3"),
    ("Py_RunMain", PYTHON),
    ("_PyEval_EvalFrameDefault", PYTHON),
]
KV = "py::{}:/srv/kvtop/workload/{}"


@pytest.mark.parametrize(
    ("frames", "layer"),
    [
        ([(KV.format("Core.append", "raft/core.py"), ""), ("PyDict_GetItem", PYTHON)], "consensus"),
        ([(KV.format("Core.append", "raft/core.py"), ""), ("_PyObject_Malloc", PYTHON)], "memory"),
        (
            [
                (KV.format("WAL.flush", "storage/wal.py"), ""),
                ("fdatasync", LIBC),
                ("do_syscall_64", KERNEL),
                ("ext4_sync_file", KERNEL),
            ],
            "log I/O",
        ),
        ([(KV.format("Machine.apply", "node/state_machine.py"), "")], "state machine"),
        (
            [(KV.format("f", "rpc/raft_messages.py"), ""), ("upb_Encode", "/x/_message.abi3.so")],
            "serialisation",
        ),
        ([("tcp_sendmsg", KERNEL), ("_raw_spin_lock_bh", KERNEL)], "network"),
        ([("ep_poll", KERNEL), ("schedule", KERNEL), ("finish_task_switch", KERNEL)], "scheduler"),
        ([("take_gil", PYTHON), ("pthread_cond_timedwait", LIBC), ("futex_wait", KERNEL)], "lock"),
        ([("_queue_SimpleQueue_get", "_queue.so"), ("do_futex", KERNEL)], "idle"),
        ([("gc_collect_main", PYTHON)], "memory"),
        ([("py::handler:/srv/app/views.py", "")], "interpreter"),
        ([("py::loads:/usr/lib/python3.13/json/__init__.py", "")], "serialisation"),
        (
            [("py::BaseEventLoop._run_once:/usr/lib/python3.13/asyncio/base_events.py", "")],
            "scheduler",
        ),
    ],
)
def test_built_in_rules_classify_python_stacks(frames: list[tuple[str, str]], layer: str) -> None:
    table = StackTable()
    ids = [table.frame_id(*frame) for frame in (*MAIN, *frames)]
    assert Layers(table, BUILT_IN_RULES).layer(table.stack_id(ids)) == layer


@pytest.mark.parametrize(
    ("symbol", "layer"),
    [
        ("runtime.gcBgMarkWorker", "memory"),
        ("runtime.findRunnable", "scheduler"),
        ("google.golang.org/grpc/internal/transport.(*loopyWriter).run", "network"),
        ("go.etcd.io/etcd/raft/v3.(*raft).Step", "consensus"),
        ("go.etcd.io/bbolt.(*DB).Update", "state machine"),
        ("go.etcd.io/etcd/server/v3/storage/wal.(*WAL).Save", "log I/O"),
        ("github.com/gogo/protobuf/proto.Marshal", "serialisation"),
        ("main.work", "other"),
    ],
)
def test_built_in_rules_classify_go_functions(symbol: str, layer: str) -> None:
    table = StackTable()
    ids = [
        table.intern(Frame(name, "etcd", FrameKind.NATIVE))
        for name in ("runtime.goexit.abi0", symbol)
    ]
    layers = Layers(table, BUILT_IN_RULES)
    assert layers.layer(table.stack_id(ids[1:])) == layer


@pytest.mark.parametrize(
    ("symbol", "layer"),
    [
        ("readQueryFromClient", "network"),
        ("aeProcessEvents", "network"),
        ("feedAppendOnlyFile", "log I/O"),
        ("dictFind", "state machine"),
    ],
)
def test_redis_rules_apply_only_to_the_redis_binary(symbol: str, layer: str) -> None:
    table = StackTable()
    ids = [table.intern(make_frame(symbol, "/usr/bin/redis-check-rdb"))]
    assert Layers(table, BUILT_IN_RULES).layer(table.stack_id(ids)) == layer
    ids = [table.intern(make_frame(symbol, "/usr/bin/other"))]
    assert Layers(table, BUILT_IN_RULES).layer(table.stack_id(ids)) == "other"


def test_every_built_in_layer_has_rules() -> None:
    assert set(BUILT_IN_LAYERS) <= set(layer_names(BUILT_IN_RULES))
