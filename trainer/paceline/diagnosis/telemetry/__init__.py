"""Export metrics to Prometheus, and serve a process's HTTP pages."""
