"""Explain why a training is slow, by asking how long its steps would have taken without each cause. Pure.

`account` gives each second to one phase, resource and function. `what_if` divides one step's lost time among causes and
workers, `slowdowns` compares the steps with the run's earlier ones, and `explanation` turns the sums into `findings`,
with advice from `remedies`. `analysis.Analysis` puts them together.
"""
