"""Finds Ruby in a process: its version, its struct offsets and its global variables."""

from __future__ import annotations

import re
from itertools import islice
from typing import NamedTuple

from kvtop.linux.procfs import Memory
from kvtop.model.runtimes import RUBY
from kvtop.runtimes.interface import InconsistentReadError, LoadedProgram, UnsupportedRuntimeError
from kvtop.runtimes.ruby.layout_table import LAYOUT_TABLE

Steps = tuple[int, ...]
"""The offsets of the pointers that lead to a member in another struct, and then its own."""

_VERSION = re.compile(rb"\d{1,2}\.\d{1,2}(?=\.)")
_VERSION_BYTES = 8
_PATCHLEVEL_OF_PREVIEWS = 0xFFFFFFFF
_MAX_BYTES_OF_VARIABLES = 4 << 20  # Ruby has less than 1 MB.
_MAX_CANDIDATE_VMS = 16_384


class Layout(NamedTuple):
    """Offsets in bytes, named STRUCT_MEMBER, and constants. See scripts/ruby_layouts.py.

    The structs are private, and those of the VM and of ractors differ between patch releases and
    processors. So only the VM's first members are listed, and none of a ractor.
    """

    vm_ractors: int
    vm_main_ractor: int
    vm_main_thread: int
    thread_ractor: int
    thread_vm: int
    thread_context: int
    """The execution context of the thread's current fiber."""
    thread_queue_node: int
    """Links the threads that wait for the GVL."""
    thread_pthread: Steps
    thread_condition: Steps
    """The condition variable on which it sleeps, or waits for the GVL."""
    context_stack: int
    context_stack_words: int
    context_frame: int
    frame_size: int
    frame_pc: int
    frame_sp: int
    frame_iseq: int
    """An iseq (instruction sequence) is the code of a method, a block or a file."""
    frame_ep: int
    """Points to the frame's environment: its variables, its method and its flags."""
    env_kind_mask: int
    env_kind_cfunc: int
    env_local_flag: int
    """Set in the outermost environment of a method; those of its blocks point to it."""
    iseq_body: int
    body_type: int
    body_code_words: int
    body_code: int
    body_path: int
    body_base_label: int
    body_label: int
    """Such as "block in each", whose base label is "each"."""
    body_lines: int
    body_line_count: int
    body_line_index: int
    body_local_iseq: int
    """The method that a block is written in, or the iseq itself."""
    body_type_method: int
    line_size: int
    line_number: int
    method_definition: int
    method_id: int
    method_owner: int
    definition_iseq: int
    svar_method: int
    """An svar holds ``$~`` and ``$_``, and takes the method's place in the environment."""
    imemo_mask: int
    """Selects the flags that tell the types of the VM's internal objects apart."""
    imemo_iseq: int
    imemo_method: int
    imemo_svar: int
    class_singleton_flag: int
    class_name: Steps
    """Before 3.3, this and the next one are the first instance variable of a class."""
    class_attached: Steps
    """The object that a singleton class belongs to."""
    string_heap_flag: int
    string_pointer: int
    string_embedded: int
    string_length: int
    array_embedded_flag: int
    array_pointer: int
    array_embedded: int
    last_operator_id: int
    id_scope_bits: int
    string_embedded_length_mask: int = 0
    """Before 3.2, the length of a short string is among its flags."""
    string_embedded_length_shift: int = 0


class Variables(NamedTuple):
    """A copy of Ruby's global and static variables, to search for those that have no symbol."""

    start: int
    words: list[int]


class Interpreter(NamedTuple):
    """Ruby as one process has loaded it."""

    layout: Layout
    vm: int
    variables: Variables


def find_interpreter(program: LoadedProgram) -> Interpreter | None:
    """Return None if the program is not Ruby. Raises the errors of `Attach`."""
    ruby = program.exporter_of(RUBY.symbol)
    if ruby is None:
        return None
    memory = program.memory
    version = _VERSION.match(memory.at(ruby.address_of("ruby_version"), _VERSION_BYTES))
    if version is None:
        return None
    name = version[0].decode()
    if name not in LAYOUT_TABLE:
        raise UnsupportedRuntimeError(f"this version of kvtop does not support Ruby {name}")
    if memory.number(ruby.address_of("ruby_patchlevel"), 4) == _PATCHLEVEL_OF_PREVIEWS:
        raise UnsupportedRuntimeError(f"previews of Ruby {name} are not supported")
    if not memory.number(ruby.address_of("rb_cComplex")):  # It is defined after the main thread.
        raise InconsistentReadError
    layout = Layout(**LAYOUT_TABLE[name])
    start = ruby.variables.start + -ruby.variables.start % 8
    size = min(max(0, ruby.variables.stop - start), _MAX_BYTES_OF_VARIABLES)
    variables = Variables(start, memory.words(start, size // 8))
    vm = _find_vm(memory, layout, variables)
    if vm is None:
        raise UnsupportedRuntimeError(f"this build of Ruby {name} has an unknown layout")
    return Interpreter(layout, vm, variables)


def _find_vm(memory: Memory, layout: Layout, variables: Variables) -> int | None:
    """Return the value of ``ruby_current_vm_ptr``, which is not exported since 3.3.

    It points to a struct whose main thread points back to it, and to its main ractor.
    """
    pointers = dict.fromkeys(word for word in reversed(variables.words) if word and not word % 8)
    for vm in islice(pointers, _MAX_CANDIDATE_VMS):
        thread = memory.number(vm + layout.vm_main_thread)
        if thread and memory.number(thread + layout.thread_vm) == vm:
            ractor = memory.number(vm + layout.vm_main_ractor)
            if ractor and memory.number(thread + layout.thread_ractor) == ractor:
                return vm
    return None
