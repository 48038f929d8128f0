"""Start and supervise processes: `local` is the runner of `paceline run`, and `pod` the first process of a pod.

The other modules are shared, by those two or with the client, or are programs of their own. Clients of other releases
run `submitted_code` and `volume_files` with `python -m`, so these must not move.
"""
