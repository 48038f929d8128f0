"""Ring all-reduce: every worker holds the whole model, and a coordinator provides the rendezvous."""
