from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Operation(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    OPEN_SESSION: _ClassVar[Operation]
    SET: _ClassVar[Operation]
    APPEND: _ClassVar[Operation]
    DELETE: _ClassVar[Operation]
    PUT: _ClassVar[Operation]
    INCREMENT: _ClassVar[Operation]
    LEGACY_DELETE: _ClassVar[Operation]
    LEGACY_CLOCK: _ClassVar[Operation]

class Condition(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ALWAYS: _ClassVar[Condition]
    IF_ABSENT: _ClassVar[Condition]
    IF_PRESENT: _ClassVar[Condition]

class Status(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NO_STATUS: _ClassVar[Status]
    NO_KEY: _ClassVar[Status]
    MISMATCH: _ClassVar[Status]
    NOT_LEADER: _ClassVar[Status]
    SESSION_EXPIRED: _ClassVar[Status]
    OVERLOADED: _ClassVar[Status]
    UNKNOWN_OUTCOME: _ClassVar[Status]
    UNAVAILABLE: _ClassVar[Status]
    INVALID: _ClassVar[Status]
    OK: _ClassVar[Status]
    OVERDUE: _ClassVar[Status]
OPEN_SESSION: Operation
SET: Operation
APPEND: Operation
DELETE: Operation
PUT: Operation
INCREMENT: Operation
LEGACY_DELETE: Operation
LEGACY_CLOCK: Operation
ALWAYS: Condition
IF_ABSENT: Condition
IF_PRESENT: Condition
NO_STATUS: Status
NO_KEY: Status
MISMATCH: Status
NOT_LEADER: Status
SESSION_EXPIRED: Status
OVERLOADED: Status
UNKNOWN_OUTCOME: Status
UNAVAILABLE: Status
INVALID: Status
OK: Status
OVERDUE: Status

class Command(_message.Message):
    __slots__ = ("operation", "key", "value", "expected", "client", "sequence", "delta", "legacy_keys", "condition")
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    DELTA_FIELD_NUMBER: _ClassVar[int]
    LEGACY_KEYS_FIELD_NUMBER: _ClassVar[int]
    CONDITION_FIELD_NUMBER: _ClassVar[int]
    operation: Operation
    key: bytes
    value: bytes
    expected: bytes
    client: int
    sequence: int
    delta: int
    legacy_keys: _containers.RepeatedScalarFieldContainer[bytes]
    condition: Condition
    def __init__(self, operation: _Optional[_Union[Operation, str]] = ..., key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., expected: _Optional[bytes] = ..., client: _Optional[int] = ..., sequence: _Optional[int] = ..., delta: _Optional[int] = ..., legacy_keys: _Optional[_Iterable[bytes]] = ..., condition: _Optional[_Union[Condition, str]] = ...) -> None: ...

class Batch(_message.Message):
    __slots__ = ("commands",)
    COMMANDS_FIELD_NUMBER: _ClassVar[int]
    commands: _containers.RepeatedCompositeFieldContainer[Command]
    def __init__(self, commands: _Optional[_Iterable[_Union[Command, _Mapping]]] = ...) -> None: ...

class Result(_message.Message):
    __slots__ = ("value", "leader", "message", "number", "pairs", "more", "client", "status")
    VALUE_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PAIRS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    value: bytes
    leader: int
    message: str
    number: int
    pairs: _containers.RepeatedCompositeFieldContainer[Pair]
    more: bool
    client: int
    status: Status
    def __init__(self, value: _Optional[bytes] = ..., leader: _Optional[int] = ..., message: _Optional[str] = ..., number: _Optional[int] = ..., pairs: _Optional[_Iterable[_Union[Pair, _Mapping]]] = ..., more: _Optional[bool] = ..., client: _Optional[int] = ..., status: _Optional[_Union[Status, str]] = ...) -> None: ...

class Pair(_message.Message):
    __slots__ = ("key", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ...) -> None: ...

class Get(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    def __init__(self, key: _Optional[bytes] = ...) -> None: ...

class Scan(_message.Message):
    __slots__ = ("start", "end", "limit")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    limit: int
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., limit: _Optional[int] = ...) -> None: ...

class Members(_message.Message):
    __slots__ = ("members", "cluster", "replaces")
    class Member(_message.Message):
        __slots__ = ("id", "host", "port")
        ID_FIELD_NUMBER: _ClassVar[int]
        HOST_FIELD_NUMBER: _ClassVar[int]
        PORT_FIELD_NUMBER: _ClassVar[int]
        id: int
        host: str
        port: int
        def __init__(self, id: _Optional[int] = ..., host: _Optional[str] = ..., port: _Optional[int] = ...) -> None: ...
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedCompositeFieldContainer[Members.Member]
    cluster: int
    replaces: int
    def __init__(self, members: _Optional[_Iterable[_Union[Members.Member, _Mapping]]] = ..., cluster: _Optional[int] = ..., replaces: _Optional[int] = ...) -> None: ...

class Change(_message.Message):
    __slots__ = ("kind", "node")
    class Kind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        ADD_VOTER: _ClassVar[Change.Kind]
        ADD_LEARNER: _ClassVar[Change.Kind]
        REMOVE: _ClassVar[Change.Kind]
        TRANSFER: _ClassVar[Change.Kind]
    ADD_VOTER: Change.Kind
    ADD_LEARNER: Change.Kind
    REMOVE: Change.Kind
    TRANSFER: Change.Kind
    KIND_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    kind: Change.Kind
    node: int
    def __init__(self, kind: _Optional[_Union[Change.Kind, str]] = ..., node: _Optional[int] = ...) -> None: ...
