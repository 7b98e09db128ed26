"""The operator's side of slot moves. It is pure, like cluster/operations/, so the simulator runs it too."""
