"""`runPolicy.keepProgress`: have an unmodified script save before an announced stop, and resume from that save.

This is the one place where Paceline steers a script that it otherwise only measures.

1. A pod is told to stop. The process that would pass the signal on holds it back (`held_stop.py`).
2. The ranks agree on the next step that none of them has passed (`agreement.py`).
3. At that step, the script's framework saves, or its own handler gets the signal (`keeper.py` and `_torch/`).
4. The signal is released, and the processes stop.
5. The next attempt recognizes each call of the training loop (`identity.py`), and chooses its newest save (`saves.py`
   and `start_plan.py`).
6. The framework loads it. Paceline restores the rest, and checks all of it (`framework_call.py` and `kept_state.py`).

If anything is in doubt, the job does what it would without the setting. The modules that run in a rank need only the
standard library and torch, as the probe does.
"""
