"""How a training's processes start, wait and restart. The operator and `paceline run` share these rules."""
