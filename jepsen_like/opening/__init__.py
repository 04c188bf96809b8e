"""The fixed opening of a run on real nodes: scenes that produce each rule's situation before the random faults begin.

Random faults meet a rule's situation only by chance, and a workload never makes some calls at all. A scene makes sure.

- **It convicts only on proof:** the order of answers, or evidence from outside the node. A node's own claim may convict
  it, but never acquits it.
- **It never accuses a slow machine.** A duration counts only as a lower bound. After a timeout, a lost lease or an
  election the scene has missed its situation, and is played again.
- **It injects only kinds of faults that the run has requested,** and draws nothing from the run's seed.

| file or folder | job |
|---|---|
| `scenes.py` | What a scene is, and how it is played, repeated and recorded. |
| `store/` | The scenes of `test`. |
| `handles/` | The scenes of `workers`. |
"""
