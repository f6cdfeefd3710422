"""The longest pause of a client when a server fails, compared with etcd."""
