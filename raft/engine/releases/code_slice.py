"""Selects the statements of a project that can affect a state machine (a program slice).

The machine's class is *used*, and so is each variable that a counted statement reads. A statement
counts for one of four reasons:

- It binds a used variable. A class or a function then counts as a whole, unless only a constant or
  a nested class of it is read. A text such as "shop.rules.price" reads what it names.
- It changes an object that the machine may use, or passes arguments to the machine's constructor.
- It calls a function that does so.
- It decides whether a counted statement runs.

To find the changes, the analysis follows the machine's objects through assignments, arguments and
results. It ignores the order of statements, and matches attributes and methods by their names, so
it counts too much rather than too little. A view that only reads those objects does not count.

The search covers what the machine's module imports, the programs such as `main.py` beside it, the
module that RAFT_APP names, and the `apps` and `models` of Django's installed applications.

These rules are a stored format: if they select other statements, unchanged code gets a new name.
"""

import ast
import re
from collections import defaultdict, deque
from collections.abc import Container, Iterable, Iterator
from functools import reduce
from itertools import accumulate
from operator import or_

from raft.engine.releases.code_files import Module, Project, absolute_name
from raft.engine.releases.code_scopes import (
    DottedName,
    Scope,
    Statement,
    Variable,
    dotted_name,
    has_class_variables,
    is_constant,
    parse,
    read_names,
)

# What is known of a variable or a value. Facts are only ever added, so the analysis ends.
_USED = 1 << 0  # counted code reads this variable
_SHARED = 1 << 1  # it may be an object that the machine uses
_HOLDER = 1 << 2  # it is another object, which may contain one
_DEFINITION = 1 << 3  # it is a used class, function or module
_CONSTRUCTOR = 1 << 4  # calling it makes the machine
_MACHINE = 1 << 5  # it is the machine itself
_WRITER = 1 << 6  # calling it may change what the machine uses
_HAS_WRITER = 1 << 7  # one of its methods is a writer
_LIBRARY = 1 << 8  # it is part of a library that the machine uses
_NEUTRAL = 1 << 9  # it is a node, a logger or the like, which has no rule of the application
_NAMESPACE = 1 << 10  # it is a used class that has variables of its own
_WRITABLE = _SHARED | _DEFINITION | _NAMESPACE
_REACHES = _SHARED | _HOLDER | _NAMESPACE
_UNTRACKED = _DEFINITION | _LIBRARY  # these pass to no other variable, or they would be everywhere

_NEUTRAL_LIBRARIES = ("raft", "raftsqlite", "logging")
_NODE_METHODS = ("apply", "query", "restore", "snapshot")  # nodes share these names with machines
_MUTATORS = frozenset(
    (
        *("add", "append", "appendleft", "clear", "difference_update", "discard", "extend"),
        *("extendleft", "insert", "intersection_update", "move_to_end", "pop", "popitem"),
        *("popleft", "put", "register", "remove", "reverse", "rotate", "seed", "set"),
        *("setdefault", "sort", "subtract", "update", "__delitem__", "__setitem__"),
    )
)
_ARGUMENT_MUTATORS = (
    *("delattr", "delitem", "heapify", "heappop", "heappush", "heapreplace", "insort"),
    *("insort_left", "insort_right", "setattr", "setitem", "shuffle", "__setattr__"),
)
_LIBRARY_SETTERS = ("register", "seed", "set")
_OPTION_SETTERS = ("add_argument", "add_option", "set_defaults")
_ACCESSORS = ("cast", "getattr", "max", "min", "next", "vars")  # they return no new object
_COLLECTORS = (
    *("chain", "copy", "deque", "dict", "enumerate", "filter", "iter", "list", "map"),
    *("reversed", "sorted", "tuple", "zip"),
)
_REFLECTION = (("eval",), ("exec",), ("globals",), ("sys", "modules"))
_CONSTRUCTION = ("__init__", "__init_subclass__", "__new__", "__post_init__")
_BRANCHES = (
    *(ast.BoolOp, ast.IfExp, ast.Lambda),
    *(ast.DictComp, ast.GeneratorExp, ast.ListComp, ast.SetComp),
)
_DJANGO_SETTINGS = ("django", "conf", "settings")
_DJANGO_TIMEZONE = ("django", "utils", "timezone")
_DJANGO_MODELS = ("AbstractBaseUser", "AbstractUser", "Model", "PermissionsMixin")
_LOADERS = ("__import__", "get_model", "import_module", "import_string")
_DEFINITION_PATH = re.compile(r"(?!__main__)(\w+(?:\.\w+)*)[.:](\w+)")
_MEMBERS = object()  # the owner of the members that count without their classes
_WORDS = object()  # the owner of each name or attribute that counted code reads
_WHOLE = ""  # the name of the variable that stands for a whole module or library
_EXIT = ast.Pass()  # a `return` decides what else runs, whatever its value is

IMPORT_BY_NAME = "Keep the state machine's code in files that it imports by name."
_NAME_SETTINGS = (
    "Set DJANGO_SETTINGS_MODULE, and name each setting that the state machine reads, as in"
    " `settings.FEE`."
)

type _Found = tuple[Variable, DottedName]  # a variable, and the attributes that follow it in a name


def _binders(found: Iterable[_Found]) -> list[Statement]:
    scopes = [(owner, name) for (owner, name), _ in found if isinstance(owner, Scope)]
    return [each for scope, name in scopes for each in scope.binders.get(name, ())]


def _loader_name(name: DottedName) -> str:
    return name[-1] if name and name[-1] in _LOADERS and name[0] not in ("cls", "self") else ""


def _part_of(facts: int) -> int:
    """Return the facts of an item or an attribute of a value."""
    return (_SHARED if facts & _REACHES else 0) | facts & (_WRITER | _LIBRARY | _NEUTRAL)


def _holder_of(facts: int) -> int:
    return (_HOLDER if facts & _REACHES else 0) | facts & _WRITER


class Slice:
    """The code that counts for the given top-level definitions, each in its module."""

    def __init__(
        self,
        project: Project,
        roots: Iterable[tuple[Module, str]],
        settings: str,
        factories: Iterable[str],
    ) -> None:
        """Run the analysis.

        `settings` is the module behind `django.conf.settings`, and `factories` are the modules that
        the node was told to take its machine from.
        """
        self.counted: dict[Statement, dict[ast.AST, None]] = {}  # the nodes of each that count
        self.modules: dict[Scope, Module] = {}  # those that were parsed
        self.libraries: set[Module] = set()
        self.unseen: dict[str, str] = {}  # what the analysis cannot follow, each with advice
        self.loaded_by_text: dict[Module, None] = {}
        self.project, self._settings = project, settings
        self._scopes: dict[Module, Scope] = {}
        self._mentions: dict[Module, set[str]] = {}  # of all modules that may be imported
        self._wanted = {"*"}  # a module is parsed if it mentions one of these words
        self._entered: set[Scope] = set()  # the modules whose variables other modules use
        self._methods: defaultdict[str, list[Scope]] = defaultdict(list)
        self._facts: dict[Variable, int] = {}
        self._readers: defaultdict[Variable, dict[Statement, None]] = defaultdict(dict)
        self._queue: deque[Statement] = deque()
        self._queued: set[Statement] = set()
        self._statement = Statement(_EXIT, Scope(), "", [])  # the one that is being examined
        for module, name in roots:
            scope = self._open(module)
            self._entered.add(scope)
            is_defined = name in scope.binders and not module.is_compiled
            self._use((scope, name if is_defined else _WHOLE))
            self._learn((scope, name), _CONSTRUCTOR)
        programs = [i for each in self.modules.values() for i in project.find_programs(each)]
        self._apps = [each.partition(".apps.")[0] for each in self._read_setting("INSTALLED_APPS")]
        names = [f"{app}.{each}" for app in self._apps for each in ("apps", "models")]
        names += [each.partition(":")[0] for each in self._read_setting("RAFT_APP")]
        programs += project.find_own([*names, *factories])
        self._programs = set(programs) - set(self._mentions)  # these run without an import
        self._scan(programs)
        self._run()

    def find_writers(self, modules: Iterable[Module]) -> list[Module]:
        """Extend the search, and return the added modules that change what the machine uses."""
        words = re.compile(rf"\b({'|'.join(re.escape(i.rstrip(' =')) for i in self._wanted)})\b")
        added = [i for i in modules if i not in self._mentions and words.search(i.text or "")]
        self._mentions |= {each: each.scan()[1] for each in added}
        self._open_wanted()
        self._run()
        writers = {self.modules[each.scope.module] for each in self.counted if not each.source}
        return [each for each in added if each in writers]

    def _run(self) -> None:
        while self._queue:
            while self._queue:
                self._statement = self._queue.popleft()
                self._queued.remove(self._statement)
                self._examine(self._statement)
            self._open_wanted()
            if not self._queue:
                # A module that counts although nothing uses it, like a plugin, acts by its import.
                active = {each.scope.module for each in self.counted} - self._entered
                active -= set(map(self._scopes.get, self._programs))
                for scope in filter(active.__contains__, self.modules):
                    self._wanted.add(self.modules[scope].name.rpartition(".")[2])
                    self._learn((self.modules[scope], "import"), _WRITER)
                self._open_wanted()

    def describe(self, module: Scope) -> str:
        """Return the counted code of a module as text, or "" if it has none."""
        lines = []
        for statement in filter(self.counted.__contains__, module.statements):
            dumps = map(ast.dump, self.counted_nodes(statement))
            lines.append(" ".join([statement.place, type(statement.node).__name__, *dumps]))
        return "\n".join(lines)

    def counted_nodes(self, statement: Statement) -> list[ast.AST]:
        """Return the node of a counted statement, or those of its expressions that count."""
        nodes = self.counted[statement]
        is_partial = all(each is _EXIT or isinstance(each, ast.expr) for each in nodes)
        parts = [i for i in (*ast.walk(statement.node), _EXIT) if i in nodes] if is_partial else []
        return parts or [statement.node]

    # ---- facts ----

    def _known(self, variable: Variable) -> int:
        """Return the facts of a variable, and examine this statement again when they grow."""
        self._readers[variable][self._statement] = None
        return self._facts.get(variable, 0)

    def _learn(self, variable: Variable, facts: int) -> None:
        known = self._facts.get(variable, 0)
        if facts & ~known:
            self._facts[variable] = known | facts
            self._schedule(self._readers.get(variable, ()))
            if facts & ~_NEUTRAL:
                self._want(variable, is_tracked=bool(facts & ~(_USED | _DEFINITION)))

    def _want(self, variable: Variable, *, is_tracked: bool = True) -> None:
        """Search other modules for a global variable: for each use, or only for direct writes."""
        scope, name = variable
        binders = (
            scope.binders.get(name, ()) if isinstance(scope, Scope) and not scope.parent else ()
        )
        if any(each.source is None for each in binders):
            self._wanted.add(name if is_tracked else f"{name} =")

    def _schedule(self, statements: Iterable[Statement]) -> None:
        self._queue.extend(each for each in statements if each not in self._queued)
        self._queued.update(statements)

    # ---- modules and names ----

    def _open_wanted(self) -> None:
        for module, words in list(self._mentions.items()):
            if not self._wanted.isdisjoint(words):
                self._open(module)

    def _open(self, module: Module) -> Scope:
        if module in self._scopes:
            return self._scopes[module]
        try:
            scope = parse(module.text or "", module.package, module.file or module.name)
        except SyntaxError, ValueError:
            scope, module.text = Scope(), None
        self._scopes[module], self.modules[scope] = scope, module
        self._schedule(scope.statements)
        self._learn((module, "parsed"), _USED)
        for each in scope.statements:
            if each.body is not None and each.scope.is_class and not each.body.is_class:
                self._methods[each.body.name].append(each.body)
                self._schedule(self._readers.get((None, each.body.name), ()))
        self._scan([module])
        return scope

    def _scan(self, pending: list[Module]) -> None:
        for module in pending:  # grows during the loop
            if module not in self._mentions:
                names, self._mentions[module] = module.scan()
                pending += self.project.find_own(names)

    def _resolve(
        self, scope: Scope, name: DottedName, opens: bool, seen: set[object]
    ) -> Iterator[_Found]:
        """Yield each variable that a name leads to by imports, and the attributes that follow it.

        Unless `opens` is true, this skips the modules that nothing has had a reason to parse.
        """
        owner = scope.owner(name[0])
        if (owner, name) in seen:
            return
        seen.add((owner, name))
        if name[0].endswith("*") and name[0] != "*":
            for match in [each for each in owner.binders if each.startswith(name[0][:-1])]:
                yield from self._resolve(owner, (match,), opens, seen)
        binders = owner.binders.get(name[0], ())
        sources = [each.source for each in binders if each.source]
        yield (owner, name[0]), () if sources and len(sources) == len(binders) else name[1:]
        for module, attribute in sources:
            yield from self._resolve_in(module, attribute + name[1:], opens, seen)
        for each in owner.binders.get("*", ()):
            assert each.source is not None
            yield (owner, "*"), ()
            yield from self._resolve_in(each.source[0], name, opens, seen)

    def _resolve_in(
        self, module_name: str, name: DottedName, opens: bool, seen: set[object]
    ) -> Iterator[_Found]:
        if (module := self.project.find(module_name)) is None:
            return
        if module.is_library:
            yield (module, _WHOLE), ()
            path = (*module_name.split("."), *name)
            if path[:3] == _DJANGO_SETTINGS:
                found = self._find_setting(path[3:], opens, seen) if path[3:] else []
                yield from found
                if opens and not found:
                    yield (None, ".".join(path[:4])), ()
            elif path[:3] == _DJANGO_TIMEZONE and opens:
                yield from self._find_setting(("TIME_ZONE",), opens, seen)
                yield from self._find_setting(("USE_TZ",), opens, seen)
            return
        if name and name[0].endswith("*") and module.folders and module_name != self._settings:
            name = ()  # the prefix may be that of submodules
        if opens or self._known((module, "parsed")):
            scope = self._open(module)
            if name and not module.is_compiled:
                yield from self._resolve(scope, name, opens, seen)
                may_be_computed = "__getattr__" in scope.binders and name[0] not in scope.binders
                if opens and may_be_computed and not self.project.find(f"{module_name}.{name[0]}"):
                    yield (scope, "__getattr__"), name
            else:
                yield (scope, _WHOLE), ()
        if name and module.folders:
            yield from self._resolve_in(f"{module_name}.{name[0]}", name[1:], opens, seen)

    def _find_setting(self, name: DottedName, opens: bool, seen: set[object]) -> list[_Found]:
        return list(self._resolve_in(self._settings, name, opens, seen)) if self._settings else []

    def _read_setting(self, name: str) -> list[str]:
        """Return the texts in a Django setting, without counting it."""
        found = self._find_setting((name,), True, set())
        return list(filter(None, self._find_texts_of(found, set())))

    # ---- code that is named by a text ----

    def _follow_text(self, scope: Scope, node: ast.AST) -> None:
        """Use the definition that a text names, or what a call such as `import_module` loads."""
        match node:
            case ast.Constant(str(text)) if path := _DEFINITION_PATH.fullmatch(text):
                # Many texts, like the names of loggers and files, resemble a module by chance.
                for module in self.project.find_own([path[1]]):
                    if re.search(rf"^(async +)?(def|class) +{path[2]}\b", module.text or "", re.M):
                        self._use_all(scope, self._resolve_in(path[1], (path[2],), True, set()))
            case ast.Call(function, given) if loader := _loader_name(dotted_name(function)):
                is_model = loader == "get_model"
                argument = given[-1:] if is_model else given[:1]
                texts = [i for each in argument for i in self._find_texts(scope, each, set())]
                for text in texts or [""]:
                    paths = [absolute_name(text, self.modules[scope.module].package)]
                    if is_model:
                        paths = [f"{app}.models.{text.rpartition('.')[2]}" for app in self._apps]
                    if not sum(self._load(scope, each) for each in paths):
                        self._report_loader(scope, loader)

    def _report_loader(self, scope: Scope, loader: str) -> None:
        label = self.modules[scope.module].label
        self.unseen[f"what {label} imports with {loader}"] = IMPORT_BY_NAME

    def _load(self, scope: Scope, path: str) -> bool:
        """Use the module or the definition that a path names. Return False if there is none."""
        parts = re.split("[.:]", path)
        if parts[0] == "__main__" or not all(map(str.isidentifier, parts)):
            return False
        found = list(self._resolve_in(parts[0], tuple(parts[1:]), True, set()))
        is_module = self.project.find(".".join(parts)) is not None
        if not is_module and not any(
            i.binds[0][1] != "*" and not i.source for i in _binders(found)
        ):
            return False
        self._use_all(scope, found)
        modules = self.project.find_own(accumulate(parts, "{}.{}".format))
        self.loaded_by_text |= dict.fromkeys(modules)
        return True

    def _find_texts(self, scope: Scope, node: ast.AST, seen: set[object]) -> Iterator[str]:
        """Yield the texts that a value may come from, and "" for each source that is unknown."""
        match node:
            case ast.Constant(text):
                yield from [text] if isinstance(text, str) else []
            case ast.Name() | ast.Attribute() | ast.Call() if name := dotted_name(node):
                yield from self._find_texts_of(self._resolve(scope, name, True, set()), seen)
            case ast.Subscript(value) | ast.Starred(value) | ast.For(iter=value):
                yield from self._find_texts(scope, value, seen)
            case ast.Assign() | ast.AnnAssign() | ast.AugAssign() if node.value is not None:
                yield from self._find_texts(scope, node.value, seen)
            case ast.Dict(values=values) | ast.List(values) | ast.Tuple(values):
                yield from (i for each in values for i in self._find_texts(scope, each, seen))
            case ast.BinOp(left, ast.Add(), right) | ast.IfExp(_, left, right):
                yield from self._find_texts(scope, left, seen)
                yield from self._find_texts(scope, right, seen)
                yield from [""] if isinstance(node, ast.BinOp) else []
            case _:
                yield ""

    def _find_texts_of(self, found: Iterable[_Found], seen: set[object]) -> Iterator[str]:
        binders = [each for each in _binders(found) if not each.source]
        yield from [] if binders else [""]
        for each in binders:
            if each not in seen:
                seen.add(each)
                yield from self._find_texts(each.scope, each.node, seen)

    # ---- backward: what the counted code needs ----

    def _count(
        self, statement: Statement, node: ast.AST | None = None, *, is_member: bool = False
    ) -> None:
        """Count a statement, or only one of its nodes. A member counts without its class."""
        node, scope = node or statement.node, statement.scope
        if node in self.counted.setdefault(statement, {}):
            return
        self.counted[statement][node] = None
        # Of a function that is only called for its writes, only those count.
        callee = dotted_name(node.func) if isinstance(node, ast.Call) else ()
        is_sliced = any(not each.is_class for each in self._find_definitions(scope, callee, False))
        self._read_node(statement, node, is_sliced=is_sliced)
        for each in statement.conditions:
            self._count(each)
        for each in scope.exits:
            self._count(each, _EXIT)
        if not is_member:
            self._mark_writer(scope)
        if statement.body is not None and node is statement.node:
            inner = {each.scope for each in statement.body.statements}
            for each in statement.body.statements:
                self.counted.setdefault(each, {})[statement.node] = None
                self._read_node(each, each.node, inner)
        if statement.source is not None and statement.binds[0][1] == "*":
            for variable, _ in self._resolve_in(statement.source[0], ("__all__",), True, set()):
                self._use(variable)

    def _read_node(
        self,
        reader: Statement,
        node: ast.AST,
        inner: Container[object] = (),
        *,
        is_sliced: bool = False,
    ) -> None:
        """Use what a node refers to, except for the local variables of the `inner` scopes."""
        scope = reader.scope
        if isinstance(reader.node, ast.arguments) and scope.parent is not None:
            scope = scope.parent
        if reader.source is not None and scope.is_class:  # no name leads to an attribute's import
            self._use_all(scope, self._resolve_in(*reader.source, True, set()))
        called = set[DottedName]()
        for each in ast.walk(node):
            self._follow_text(scope, each)
            if isinstance(each, ast.Call):
                called.add(dotted_name(each.func))
            elif isinstance(each, ast.Name | ast.Attribute):
                self._learn((_WORDS, each.id if isinstance(each, ast.Name) else each.attr), _USED)
        for number, name in enumerate(read_names(node)):
            if name[:2] in _REFLECTION:
                self._use((scope.module, _WHOLE))
            elif _loader_name(name) and name not in called:
                self._report_loader(scope, name[-1])
            elif name[-1] == "__subclasses__":
                self._learn((None, "__subclasses__"), _USED)
            found = [i for i in self._resolve(scope, name, True, set()) if i[0][0] not in inner]
            self._use_all(scope, found, skips_definition=is_sliced and number == 0)

    def _use_all(
        self, scope: Scope, found: Iterable[_Found], *, skips_definition: bool = False
    ) -> None:
        for (owner, name), attributes in found:
            if owner is None:
                self.unseen[f"{name} in {self.modules[scope.module].label}"] = _NAME_SETTINGS
                continue
            if isinstance(owner, Scope):
                if owner.module is not scope.module:
                    self._entered.add(owner.module)
                binders = owner.binders.get(name, [])
                if skips_definition and name != _WHOLE and all(each.body for each in binders):
                    continue
                is_part = attributes and owner.parent is None and self._is_plain_class(binders)
                if is_part and self._use_member(binders[0], attributes[0]):
                    continue
            self._use((owner, name))

    def _is_plain_class(self, binders: list[Statement]) -> bool:
        """Return True for a class whose members are independent, unlike those of an enum."""
        match binders:
            case [Statement(ast.ClassDef(_, bases, [], _, []), scope, _, [], Scope() as body)]:
                for base in map(dotted_name, bases):
                    found = _binders(self._resolve(scope, base, True, set())) if base else []
                    found = [each for each in found if not each.source and each not in binders]
                    is_model = not found and "".join(base[-1:]) in _DJANGO_MODELS
                    if not (is_model or self._is_plain_class(found)):
                        return False
                only_binds = all(
                    i.binds and not i.conditions for i in body.statements if i.scope is body
                )
                return only_binds and "__init_subclass__" not in body.binders
        return False

    def _use_member(self, definition: Statement, name: str) -> bool:
        """Count only a constant or a nested class of a class. Return False for anything else."""
        assert definition.body is not None
        assert isinstance(definition.node, ast.ClassDef)
        members = definition.body.binders
        if len(members.get(name, ())) != 1:
            return False
        member = members[name][0]
        if member.source or not (member.body.is_class if member.body else name.isupper()):
            return False
        # The other attributes of a model lead to rows, which its views change.
        is_namespace = has_class_variables(definition) and not definition.node.bases
        self._learn(definition.binds[0], _DEFINITION | (_NAMESPACE if is_namespace else 0))
        self._learn((definition.scope, _WHOLE), _DEFINITION)
        facts = 0 if is_constant(member.node) else _SHARED
        if member.body is not None:
            facts = _DEFINITION | (_NAMESPACE if has_class_variables(member) else 0)
        self._learn((_MEMBERS, name), _USED | facts)
        self._wanted.add(name if facts & _REACHES else f"{name} =")
        self._count(member, is_member=True)
        earlier = list(members)[: list(members).index(name)]
        siblings = [each[0] for each in read_names(member.node) if each[0] in earlier]
        return all(self._use_member(definition, each) for each in siblings)

    def _use(self, variable: Variable) -> None:
        owner, name = variable
        if self._facts.get(variable, 0) & _USED:
            return
        self._learn(variable, _USED)
        if isinstance(owner, Module):
            self.libraries.add(owner)
            self._learn(variable, _LIBRARY)
        elif not isinstance(owner, Scope):
            return
        elif owner.parent is None:
            module = self.modules[owner]
            self._learn((owner, _WHOLE), _DEFINITION)
            if module.text is None:
                self.unseen[f"the module {module.name}, whose source cannot be read"] = (
                    IMPORT_BY_NAME
                )
            if name == _WHOLE:
                self._use_module(owner)
        elif owner.has_receiver and name == owner.parameters[0]:
            self._use_definition(owner.parent)

    def _use_module(self, scope: Scope) -> None:
        for statement in scope.statements:
            for owner, name in statement.binds:
                if owner is scope:
                    self._use_all(scope, self._resolve(scope, (name,), True, set()))
                if name == "*" and statement.source is not None:
                    for variable, _ in self._resolve_in(statement.source[0], (), True, set()):
                        self._use(variable)
        package = self.modules[scope]
        for module in list(self._mentions) if package.folders else ():
            if module.name.startswith(f"{package.name}."):
                self._use((self._open(module), _WHOLE))

    def _use_definition(self, scope: Scope) -> None:
        while scope.variable[0] is None and scope.parent is not None:  # it is in a class
            scope = scope.parent
        self._use(scope.variable)

    def _mark_writer(self, scope: Scope) -> None:
        """Note that a scope has counted statements, so that the calls of it count too."""
        if scope.parent is None:
            return
        if scope.is_class:
            self._use_definition(scope)
        elif scope.parent.is_class and scope.name in _CONSTRUCTION:
            self._learn(scope.parent.variable, _WRITER)
        elif not (scope.parent.is_class and scope.name in _NODE_METHODS):
            self._learn(scope.variable, _WRITER)
            if scope.parent.is_class:
                self._learn(scope.parent.variable, _HAS_WRITER)

    # ---- forward: where the machine's objects go, and what changes them ----

    def _examine(self, statement: Statement) -> None:
        node = statement.node
        facts = 0
        if statement.source is not None:
            self._examine_import(statement)
        elif statement.body is not None:
            self._examine_definition(statement, statement.body)
        elif isinstance(node, ast.arguments):
            scope = statement.scope
            names = scope.parameters[: scope.positional][scope.positional - len(node.defaults) :]
            names += [each.arg for each in node.kwonlyargs]
            for name, default in zip(names, [*node.defaults, *node.kw_defaults], strict=True):
                self._learn((scope, name), self._evaluate(default) & ~_UNTRACKED if default else 0)
            if scope.has_receiver and scope.parent is not None:
                has_writer = self._known(scope.parent.variable) & _HAS_WRITER
                self._learn((scope, scope.parameters[0]), has_writer)
        else:
            facts = self._evaluate(node)
        for variable in statement.binds:
            if self._known(variable) & _USED and variable[0] is not None:
                self._count(statement)
                if statement.body is not None:
                    has_variables = has_class_variables(statement)
                    self._learn(variable, _DEFINITION | (_NAMESPACE if has_variables else 0))
                elif not (statement.source or is_constant(node) or facts & _NEUTRAL):
                    self._learn(variable, _SHARED)

    def _examine_import(self, statement: Statement) -> None:
        node = statement.node
        assert isinstance(node, ast.Import | ast.ImportFrom)
        if (alias := node.names[0].asname) and self._look_up((alias,), ~_NEUTRAL):
            self._wanted.add(alias)
        for module in self.imported_by(statement):
            if self._known((module, "import")):
                self._count(statement)

    def imported_by(self, statement: Statement) -> list[Module]:
        """Return the project's modules that an import statement runs, outermost first."""
        node = statement.node
        assert isinstance(node, ast.Import | ast.ImportFrom)
        assert statement.source is not None
        start = f"{statement.source[0]}." if isinstance(node, ast.ImportFrom) else ""
        parts = f"{start}{node.names[0].name}".split(".")
        return self.project.find_own(accumulate(parts, "{}.{}".format))

    def _examine_definition(self, statement: Statement, body: Scope) -> None:
        """Count a definition that a decorator or a base class may register somewhere."""
        node = statement.node
        assert isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        counts = any(self._evaluate(each) & (_SHARED | _WRITER) for each in node.decorator_list)
        if node.decorator_list and statement.scope.parent is None:  # which may call the function
            counts |= bool(self._known(body.variable) & _WRITER)
        if isinstance(node, ast.ClassDef):
            bases = self._evaluate_all([*node.bases, *(each.value for each in node.keywords)])
            self._learn(body.variable, bases & (_WRITER | _HAS_WRITER))
            lists_subclasses = self._known((None, "__subclasses__"))
            counts |= bool(bases & _WRITER or (bases & _DEFINITION and lists_subclasses))
            if lists_subclasses and self._known(body.variable) & _USED:
                self._want(body.variable)
        # If the call in `@table.register(int)` counts, so does the function that it registers.
        if counts or any(isinstance(each, ast.expr) for each in self.counted.get(statement, ())):
            self._count(statement)
            self._use_definition(body)

    def _look_up(self, name: DottedName, wanted: int = ~_USED) -> int:
        found = self._known((self._statement, name[0]))
        found = found and reduce(self._attribute, name[1:], found)
        for variable, attributes in self._resolve(self._statement.scope, name, False, set()):
            facts, owner = self._known(variable), variable[0]
            if isinstance(owner, Module) and owner.name in _NEUTRAL_LIBRARIES:
                facts = _NEUTRAL
            found |= reduce(self._attribute, attributes, facts)
        return found & wanted

    def _attribute(self, owner: int, name: str) -> int:
        facts = _part_of(owner) | self._known(self._field(name))
        facts |= self._known((_MEMBERS, name)) & ~_USED
        if owner & (_WRITABLE | _HOLDER | _HAS_WRITER):  # or a method of that name is a namesake
            facts |= self._known((None, name)) & ~_USED
        return facts | (_WRITER if name == "register" and owner & _DEFINITION else 0)

    def _field(self, name: str) -> Variable:
        """Return the variable that stands for each attribute of this name in the current file."""
        return self._statement.scope.module, f".{name}"

    def _evaluate_all(self, nodes: Iterable[ast.AST], branch: ast.AST | None = None) -> int:
        return reduce(or_, [self._evaluate(each, branch) for each in nodes], 0)

    def _evaluate(self, node: ast.AST, branch: ast.AST | None = None) -> int:
        """Return the facts of a value. `branch` is the outermost expression that may skip it."""
        if branch is None and isinstance(node, _BRANCHES):
            branch = node
        match node:
            case ast.Constant():
                return 0
            case ast.Name() | ast.Attribute() if name := dotted_name(node):
                return self._look_up(name)
            case ast.Attribute(base, attribute):
                return self._attribute(self._evaluate(base, branch), attribute)
            case ast.Call():
                return self._evaluate_call(node, branch)
            case ast.Subscript(base, index):
                self._evaluate(index, branch)
                derive = _holder_of if isinstance(index, ast.Slice) else _part_of
                return derive(self._evaluate(base, branch))
        if (facts := self._evaluate_binding(node, branch)) is not None:
            return facts
        facts = self._evaluate_all(ast.iter_child_nodes(node), branch)
        if isinstance(node, ast.Return | ast.Yield | ast.YieldFrom):
            scope = self._statement.scope
            result = facts if isinstance(node, ast.Return) else _holder_of(facts)
            self._learn((scope, "return"), result & ~_UNTRACKED)
            if result & (_REACHES | _WRITER) and scope.parent is not None:
                self._want(scope.variable)
        if isinstance(node, ast.Await | ast.BoolOp | ast.IfExp):
            return facts
        return 0 if isinstance(node, ast.Compare | ast.JoinedStr) else _holder_of(facts)

    def _evaluate_binding(self, node: ast.AST, branch: ast.AST | None) -> int | None:
        """Pass the facts of a value to its targets. Return None if the node assigns nothing."""
        match node:
            case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)) if len(targets) == len(values):
                for target, value in zip(targets, values, strict=True):
                    self._assign(target, self._evaluate(value))
                return 0
            case ast.Assign(targets, value):
                facts = self._evaluate(value)
                for target in targets:
                    self._assign(target, facts)
                return facts
            case (
                ast.AnnAssign(target, _, ast.expr() as value)
                | ast.NamedExpr(target, value)
                | ast.withitem(value, ast.expr() as target)
            ):
                facts = self._evaluate(value, branch)
                self._assign(target, facts)
                return facts
            case ast.AugAssign(target, _, value):
                is_in_place = not isinstance(value, ast.Constant | ast.JoinedStr)
                is_in_place &= isinstance(target, ast.Name)
                if is_in_place and self._evaluate(target) & _SHARED:
                    self._count(self._statement)
                self._assign(target, _holder_of(self._evaluate(value)))
                return 0
            case ast.Match(subject):
                self._learn((self._statement.scope, "match"), self._evaluate(subject))
                return 0
            case ast.MatchAs(name=str(capture)) | ast.MatchStar(str(capture)):
                facts = self._known((self._statement.scope, "match"))
                self._assign(ast.Name(capture), facts | _part_of(facts))
            case ast.Delete(targets):
                for target in targets:
                    self._assign(target, 0)
                return 0
            case (
                ast.For(target, value)
                | ast.AsyncFor(target, value)
                | ast.comprehension(target, value)
            ):
                self._assign(target, _part_of(self._evaluate(value, branch)))
                self._evaluate_all(getattr(node, "ifs", ()), branch)
                return 0
        return None

    def _assign(self, target: ast.AST, facts: int) -> None:
        facts &= ~_UNTRACKED
        if isinstance(target, ast.Tuple | ast.List):
            for each in target.elts:
                self._assign(each.value if isinstance(each, ast.Starred) else each, _part_of(facts))
        elif isinstance(target, ast.Name):
            owner, name = self._statement.scope.target(target.id)
            if (owner, name) in self._statement.binds:
                self._learn((owner, name) if owner else self._field(name), facts)
            else:  # the variables of comprehensions and lambdas belong to their statement
                self._learn((self._statement, name), facts)
        elif isinstance(target, ast.Attribute | ast.Subscript):
            is_at_import = self._statement.scope.parent is None
            changed = self._evaluate(target.value) & (_WRITABLE | (_LIBRARY if is_at_import else 0))
            if isinstance(target, ast.Attribute):
                self._learn(self._field(target.attr), facts)
                changed = 0 if facts & _NEUTRAL else changed | self._known((_MEMBERS, target.attr))
            else:
                self._store_in(target.value, facts)
            if changed:
                self._count(self._statement)

    def _store_in(self, container: ast.AST, facts: int) -> None:
        if isinstance(container, ast.Name):
            owner = self._statement.scope.owner(container.id)
            self._learn((owner, container.id), _holder_of(facts) & _HOLDER)
        elif isinstance(container, ast.Attribute):
            self._learn(self._field(container.attr), _holder_of(facts) & _HOLDER)

    def _evaluate_call(self, call: ast.Call, branch: ast.AST | None) -> int:
        statement, function = self._statement, call.func
        scope, path = statement.scope, dotted_name(function)
        name, receiver = "".join(path[-1:]), 0
        if isinstance(function, ast.Attribute):
            name, receiver = function.attr, self._evaluate(function.value, branch)
            callee = self._look_up(path) if path else self._attribute(receiver, name)
        else:
            callee = self._look_up(path) if path else self._evaluate(function, branch)
        values = [*call.args, *(each.value for each in call.keywords)]
        arguments = [self._evaluate(each, branch) for each in values]
        given, first = reduce(or_, arguments, 0), arguments[0] if arguments else 0
        is_neutral = callee & _NEUTRAL and name not in _MUTATORS
        if is_neutral or path == ("globals",):
            return _NEUTRAL if is_neutral else self._known((scope.module, _WHOLE)) & _DEFINITION

        targets = self._find_definitions(scope, path, bool(given & _REACHES))
        if isinstance(function, ast.Attribute) and not targets and not callee & _LIBRARY:
            targets = self._find_methods(name, receiver, given)
        result = self._pass_arguments(call, targets, receiver, arguments)
        if given & _REACHES:
            # As in `step(TABLE)` for a variable `step`, or `Thread(target=f, args=[TABLE])`.
            for each in values if targets else (function, *values):
                self._pass_to_callbacks(each, statement, given, set())

        is_own_method = bool(targets and receiver & (_MACHINE | _DEFINITION | _NAMESPACE))
        is_mutator = name in _MUTATORS and not is_own_method
        is_at_import = scope.parent is None and isinstance(statement.node, ast.Expr)
        is_unknown = is_at_import and not targets and getattr(statement.node, "value", None) is call
        if (
            (callee | given) & _WRITER
            or (callee & _CONSTRUCTOR and arguments)
            or (name == "partial" and first & _CONSTRUCTOR)
            or (is_mutator and receiver & _WRITABLE)
            or (is_mutator and path[:-1] in (("dict",), ("list",), ("set",)) and first & _SHARED)
            or (name in _ARGUMENT_MUTATORS and first & _WRITABLE)
            or (name in _OPTION_SETTERS and receiver & _SHARED and self._sets_used_option(call))
            or (is_unknown and callee & _SHARED)
            or (is_unknown and callee & _LIBRARY and name.startswith(_LIBRARY_SETTERS) and values)
        ):
            self._count(statement, branch or call)

        if is_mutator and isinstance(function, ast.Attribute):
            self._store_in(function.value, given)
        if callee & _CONSTRUCTOR:
            result |= _SHARED | _MACHINE
        if not targets:
            if name in _ACCESSORS:
                result |= _part_of(given)
            elif name in _COLLECTORS or name[:1].isupper() or name == "partial":
                result |= _holder_of(given)
            if receiver & (_SHARED | _HOLDER):
                result |= _HOLDER if name == "copy" else _SHARED
        return result | callee & (_HAS_WRITER | _LIBRARY)

    def _sets_used_option(self, call: ast.Call) -> bool:
        """Return True if a call of a parser may define an option that counted code reads."""
        names = [*call.args, *(each.value for each in call.keywords if each.arg == "dest")]
        texts = [str(each.value) for each in names if isinstance(each, ast.Constant)]
        if not texts or len(texts) < len(names):
            return True
        return any(self._known((_WORDS, each.lstrip("-").replace("-", "_"))) for each in texts)

    def _find_definitions(self, scope: Scope, name: DottedName, opens: bool) -> list[Scope]:
        """Return the functions that a call of `name` may run. For a class, that is `__init__`."""
        resolved = self._resolve(scope, name, opens, set()) if name else ()
        binders = _binders((variable, ()) for variable, attributes in resolved if not attributes)
        found = [each.body for each in binders if each.body is not None]
        inits = [
            i.body for each in found if each.is_class for i in each.binders.get("__init__", ())
        ]
        return [each for each in (*found, *inits) if each is not None and not each.is_class]

    def _find_methods(self, name: str, receiver: int, given: int) -> list[Scope]:
        if name in _NODE_METHODS or not (receiver & _WRITABLE or given & _REACHES):
            return []
        self._known((None, name))  # a module that is parsed later may have more of them
        if given & (_SHARED | _NAMESPACE) and name not in _MUTATORS:
            self._wanted.add(f"def {name}")
            return self._methods[name]
        methods = self._methods[name] if receiver & _WRITABLE else []
        return [each for each in methods if self._is_of_used_class(each)]

    def _is_of_used_class(self, method: Scope) -> bool:
        return method.parent is not None and bool(self._known(method.parent.variable) & _USED)

    def _pass_arguments(
        self, call: ast.Call, targets: list[Scope], receiver: int, arguments: list[int]
    ) -> int:
        """Give the facts of the arguments to the parameters, and return those of the result."""
        result = 0
        has_star = any(isinstance(each, ast.Starred) for each in call.args)
        for target in targets:
            ordered = target.parameters[target.has_receiver : 0 if has_star else target.positional]
            names = [*ordered, *[""] * len(call.args)][: len(call.args)]
            names += [each.arg or "" for each in call.keywords]
            for name, facts in zip(names, arguments, strict=True):
                if name in target.parameters:
                    self._learn((target, name), facts & ~_UNTRACKED)
                elif facts & _REACHES:
                    self._pass_to_all(target, facts)
            if target.has_receiver and target.name != "__init__" and self._is_of_used_class(target):
                self._learn((target, target.parameters[0]), receiver & ~(_LIBRARY | _HOLDER))
            result |= self._known((target, "return"))
        return result

    def _pass_to_callbacks(
        self, value: ast.AST, statement: Statement, given: int, seen: set[object]
    ) -> None:
        """Give arguments to each function that a value may be, or contain."""
        scope = statement.scope
        match value:
            case ast.Lambda(parameters):
                for each in ast.walk(parameters):
                    if isinstance(each, ast.arg):
                        self._learn((statement, each.arg), _SHARED)
            case ast.Name() | ast.Attribute() if name := dotted_name(value):
                for function in self._find_definitions(scope, name, opens=True):
                    self._pass_to_all(function, given)
                owner = scope.owner(name[0])
                for binder in owner.binders.get(name[0], ()) if len(name) == 1 else ():
                    source = getattr(binder.node, "value", getattr(binder.node, "iter", None))
                    if source is not None and binder not in seen:
                        seen.add(binder)
                        self._pass_to_callbacks(source, binder, given, seen)
            case ast.Dict() | ast.IfExp() | ast.List() | ast.Subscript() | ast.Tuple():
                for each in ast.iter_child_nodes(value):
                    self._pass_to_callbacks(each, statement, given, seen)

    def _pass_to_all(self, target: Scope, facts: int) -> None:
        for name in target.parameters[target.has_receiver :]:
            self._learn((target, name), facts & _MACHINE | _SHARED)
