"""A contract type for import-linter. Its own types would need one line for each allowed pair of packages."""

from collections import defaultdict

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, fields, output

PRIVATE = ("_core", "_ops")


def private_imports(graph: ImportGraph, private: str) -> dict[str, set[str]]:
    """Return, for each extension, the children of the package `private` that it imports directly."""
    extensions = {each for each in graph.find_children("coterie") if graph.find_children(each)}
    found: dict[str, set[str]] = defaultdict(set)
    for module in graph.find_descendants(private):
        child = module.split(".")[2]
        for importer in graph.find_modules_that_directly_import(module):
            name = importer.removeprefix("coterie.").partition(".")[0]
            if f"coterie.{name}" in extensions and name not in PRIVATE:
                found[name].add(child)
    return found


class AllowList(Contract):
    """Lists the children of a private package that each extension imports.

    The option `package` names the private package, and `allowed` has lines like `extension: child child`.
    All extensions may import the names in `shared`. A name in `allowed` that is not imported is an error too.
    """

    package = fields.StringField()
    shared = fields.StringField(required=False)
    allowed = fields.ListField(subfield=fields.StringField())

    def check(self, graph: ImportGraph, verbose: bool, **_options: object) -> ContractCheck:
        package = self.contract_options["package"]
        shared = set(self.contract_options.get("shared", "").split())
        table = dict(line.split(":") for line in self.contract_options["allowed"])
        imports = private_imports(graph, package)
        problems: list[str] = []
        for extension in sorted({*imports, *table}):
            imported = imports.get(extension, set())
            allowed = set(table.get(extension, "").split())
            forbidden = sorted(imported - allowed - shared)
            if forbidden:
                problems.append(f"coterie.{extension} may not import {forbidden} from {package}")
            unused = sorted(allowed - imported)
            if unused:
                problems.append(f"coterie.{extension} no longer imports {unused} from {package}")
        return ContractCheck(kept=not problems, metadata={"problems": problems})

    def render_broken_contract(self, check: ContractCheck) -> None:
        for problem in check.metadata["problems"]:
            output.print_error(problem)
