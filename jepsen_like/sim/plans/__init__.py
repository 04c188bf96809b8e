"""Everything that a seed determines up front.

`plan` generates a run from its seed, and `extras` extends some runs. `hosts` and `gateways` choose the details of those
workloads. `bounds` makes the product's internal limits small enough to be reached.
"""
