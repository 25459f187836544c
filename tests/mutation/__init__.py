"""Mutation testing: put one small mistake into safety-critical code, and see whether its nearest tests notice.

`areas` names the code and its tests. `mutants` makes the mistakes, with the help of `swaps`, `variables` and
`scopes`, and `guards` selects the mistakes that weaken a guard of the data. `sandbox` runs pytest on a copy of the
checkout, `baseline` records which tests reach which statement, `trial` runs those tests on a mutant, and
`campaign` stores and reports the verdicts. The campaign needs Linux.

The mutants are made with `ast`, because neither established tool fits. mutmut derives a module's name from its
path, which is wrong in this layout, and skips properties and context managers. Cosmic Ray edits the checkout,
and has no operator that removes a statement, such as a sync.
"""
