"""Start the processes of a local run by forking a template that has imported torch once for all of them."""
