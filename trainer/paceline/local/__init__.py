"""Run a training on this machine, with one process per replica where a cluster would run a pod."""
