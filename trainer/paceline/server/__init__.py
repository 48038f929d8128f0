"""The server side of a training: parameter server shards and the all-reduce coordinator."""
