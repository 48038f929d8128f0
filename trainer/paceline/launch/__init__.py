"""Start and supervise processes: `local` is the runner of `paceline run`, and `pod` the first process of a pod.

The other modules are shared, by those two or with the client, or are programs of their own.
"""
