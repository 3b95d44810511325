"""The tests mirror the layout of ``kvtop``. The Raft store is tested at four levels.

``workload/raft``: one named test per rule of the Raft paper, and the scenarios of MIT 6.5840. A
failure says which rule broke.

``sim``: whole clusters in virtual time under random faults, with the real core and WAL. It checks
safety, liveness and durability, and must find each of the bugs planted in ``planted.py``.

``torture``: real processes, connections and disks under random faults. The history that clients
observe must be linearizable.

``workload/**/*_e2e.py``: operations on real processes, such as joins, kills and full disks.
"""
