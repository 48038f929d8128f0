"""Run the diagnosis on public recordings of GPU jobs. This tests the analysis, not the hooks."""
