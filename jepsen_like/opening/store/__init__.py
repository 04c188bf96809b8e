"""The opening of `test`, which tries the rules of the store.

| file | job |
|---|---|
| `script.py` | All scenes in their order, with their rules and the faults that they need. |
| `stage.py` | The cluster and its faults. |
| `calls.py` | Makes calls, and holds each answer against the rules that apply to all answers. |
| the others | The scenes, by subject. |
"""
