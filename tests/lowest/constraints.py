"""Print pip constraints that pin each dependency of `raftstorage[all]` to its declared lower bound."""

import tomllib
from pathlib import Path

DEVELOPMENT_EXTRAS = ("docs", "test", "test-quick")

project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
extras = [group for name, group in project["optional-dependencies"].items() if name not in DEVELOPMENT_EXTRAS]
for requirement in sorted(set(project["dependencies"]).union(*extras)):
    if requirement.startswith("raftstorage["):
        continue
    if ">=" not in requirement:
        raise SystemExit(f"the dependency {requirement} has no lower bound: add one to pyproject.toml")
    print(requirement.replace(">=", "==", 1))
