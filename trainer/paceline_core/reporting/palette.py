"""The colours of time breakdowns, shared by the terminal, a run's pages and Grafana."""

PHASES = {  # Phases of a step.
    "data": "#b35fc4",
    "forward": "#2d8f5b",
    "backward": "#79c28e",
    "encode": "#2aa5b8",
    "send": "#3f7fe0",
    "wait": "#f0b429",
    "receive": "#8fb4ef",
    "apply": "#14777f",
    "checkpoint": "#a03d74",
    "other": "#aab2bd",
}
LOSSES = {  # Reasons for lost time. Data uses the colour above.
    "straggler": "#f0b429",
    "startup": "#8fb4ef",
    "restart": "#d1463d",
    "rework": "#e58a82",
    "absent": "#b9a58c",
    "pending": "#c9b8e8",
    "shutdown": "#cdd3da",
}
ALL = PHASES | LOSSES
