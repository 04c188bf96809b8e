"""The stored run that finds each planted defect.

`findings` stores a seed of one of the `scenes` for each defect that has no schedule. `replay` runs those seeds and the
schedules.
"""
