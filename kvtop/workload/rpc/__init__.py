"""Remote procedure calls: length-prefixed frames over TCP, multiplexed on one connection.

`provider.Provider` is the server and `channel.Channel` the client. `peers.Peers` uses channels to
carry Raft messages between nodes.
"""
