"""etcd's HTTP interface, for the workload and the collectors."""
