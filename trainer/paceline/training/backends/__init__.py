"""The ways in which workers exchange gradients or weights. Each implements `Backend`."""
