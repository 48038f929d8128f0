"""Start and supervise processes: the local runner of `paceline run`, and the first process of a pod."""
