//! Inspects a plugin's file without compiling it: its format, its manifest, and its complexity.
//!
//! This is one pass over the bytes, linear in time and memory. Some small files keep a compiler busy for long. A loop
//! has to carry every local that is used in it, so a few thousand uses inside a thousand nested loops take half a
//! minute, in only 20 KB. Such a compile bomb is refused here, with a message that names the function. The limits of
//! the compiler process stop whatever gets past (see `compile`). Validating the code is left to the compiler.

use std::collections::BTreeSet;

use wasmparser::{
    BinaryReaderError, ComponentTypeRef, CompositeInnerType, CoreType, FunctionBody, MemoryType, ModuleTypeDeclaration,
    Operator, Parser, Payload, RecGroup, TableType,
};

use super::limits::{MEMORIES_MAX, MEMORY_BYTES_MAX, TABLE_ELEMENTS_MAX, TABLES_MAX};
use super::manifest;
use super::script::{SCRIPT_MARK, Script, is_script};
use crate::error::FileError;

/// A component of CPython with its libraries has 18 MB.
pub(super) const FILE_BYTES_MAX: usize = 64 << 20;
/// Core modules and components in one file. A composed component of many libraries has some thirty.
const MODULES_MAX: usize = 128;
/// CPython has some 15,000.
const FUNCTIONS_MAX: usize = 100_000;
const FUNCTION_BYTES_MAX: usize = 2 << 20;
/// The interpreter loops of CPython and SpiderMonkey have some thousands.
const LOCALS_MAX: u64 = 20_000;
/// A switch of many cases is as many nested blocks.
const NESTING_MAX: usize = 10_000;
/// Interfaces of our package in one file. A plugin exports at most six.
const INTERFACES_MAX: usize = 64;
/// The interfaces of feature level 5.
const HELPERS: [&str; 5] = ["backup-rules", "backup-status", "calendar", "diagnostics", "notices"];
/// The size of a page in Wasm.
const PAGE_BYTES: u64 = 64 * 1024;

/// Parameters of a function or a block. Each branch to it passes as many values. Compilers emit a dozen.
const PARAMETERS_MAX: usize = 100;
/// Results of a function or a block. Compilers emit one.
const RESULTS_MAX: usize = 32;

/// Uses of locals that a function may have whatever its size. Each use counts once for every loop around it. Measured:
/// 125,000 in 6 KB took 0.5 s to compile, and 2,000,000 in 18 KB took 21 s. As many uses without loops took 0.05 s.
const LOOPED_USES_FREE: u64 = 50_000;
/// Further uses for each byte of the function's body. The output of compilers stays below 3.
const LOOPED_USES_PER_BYTE: u64 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WasmFormat {
    Component,
    /// A core module with the interface in a custom section. It is converted to a component.
    CoreModule,
    /// Not Wasm, but JavaScript for the engine.
    Script,
}

pub(super) struct Inspected {
    pub(super) format: WasmFormat,
    /// The content of the manifest's section.
    pub(super) manifest: Vec<u8>,
    /// The interfaces of our package that the file exports.
    pub(super) interfaces: BTreeSet<String>,
    /// Whether the file imports `delete-impact`.
    pub(super) counts_deletes: bool,
    pub(super) imports_wasi: bool,
    /// Whether the file uses anything that members of feature level 4 do not have.
    pub(super) uses_helpers: bool,
    /// Whether the file uses anything that members of feature level 6 do not have.
    pub(super) uses_lease_helpers: bool,
    /// Whether the file uses its state, or asks for the members.
    pub(super) uses_state: bool,
}

/// Counts over the whole file.
#[derive(Default)]
struct FileTotals {
    modules: usize,
    functions: usize,
    /// The number of the current function in its module.
    function: usize,
    memories: usize,
    tables: usize,
    manifest: Option<Vec<u8>>,
    /// How many modules and components enclose the current position.
    depth: usize,
    interfaces: BTreeSet<String>,
    counts_deletes: bool,
    imports_wasi: bool,
    uses_helpers: bool,
    imports_leases: bool,
    uses_state: bool,
}

/// Inspects the file.
pub(super) fn inspect(bytes: &[u8]) -> Result<Inspected, FileError> {
    if bytes.len() > FILE_BYTES_MAX {
        return Err(FileError::Invalid(format!(
            "the file has {} bytes, and the limit is {FILE_BYTES_MAX}",
            bytes.len()
        )));
    }
    let format = if Parser::is_component(bytes) {
        WasmFormat::Component
    } else if Parser::is_core_wasm(bytes) {
        WasmFormat::CoreModule
    } else if is_script(bytes) {
        let script = Script::parse(bytes)?;
        return Ok(Inspected {
            format: WasmFormat::Script,
            manifest: script.manifest.to_string().into_bytes(),
            interfaces: ["lifecycle", script.kind.as_str()].map(super::interface).into(),
            counts_deletes: script.counts_deletes(),
            imports_wasi: false,
            uses_helpers: script.uses_helpers(),
            uses_lease_helpers: script.uses_lease_helpers(),
            uses_state: script.uses_state(),
        });
    } else {
        return Err(FileError::Invalid(format!(
            "the file is not a wasm component or a script; a script begins with its manifest in \
             \"{SCRIPT_MARK}\", in UTF-8, as `kuorum plugin new --lang js` writes it"
        )));
    };
    let mut totals = FileTotals::default();
    for payload in Parser::new(0).parse_all(bytes) {
        totals.add(payload.map_err(FileError::Corrupt)?)?;
    }
    let manifest = totals.manifest.ok_or_else(|| {
        FileError::Invalid(format!(
            "the file has no section \"{}\": build it with `kuorum plugin build`",
            manifest::SECTION
        ))
    })?;
    Ok(Inspected {
        format,
        manifest,
        interfaces: totals.interfaces,
        counts_deletes: totals.counts_deletes,
        imports_wasi: totals.imports_wasi,
        uses_helpers: totals.uses_helpers,
        uses_lease_helpers: totals.imports_leases,
        uses_state: totals.uses_state,
    })
}

fn at_most<T: PartialOrd + std::fmt::Display>(what: &str, count: T, max: T) -> Result<(), FileError> {
    if count > max {
        return Err(FileError::Invalid(format!("the file is too complex: {count} {what}, and the limit is {max}")));
    }
    Ok(())
}

impl FileTotals {
    fn add(&mut self, payload: Payload<'_>) -> Result<(), FileError> {
        match payload {
            Payload::ModuleSection { .. } | Payload::ComponentSection { .. } => {
                self.modules += 1;
                self.depth += 1;
                at_most("modules", self.modules, MODULES_MAX)
            }
            Payload::End(_) => {
                self.depth = self.depth.saturating_sub(1);
                Ok(())
            }
            Payload::ComponentExportSection(exports) if self.depth == 0 => {
                exports.into_iter().try_for_each(|export| self.add_export(export.map(|export| export.name.name)))
            }
            // A core module names the functions of an interface one by one.
            Payload::ExportSection(exports) if self.depth == 0 => {
                exports.into_iter().try_for_each(|export| self.add_export(export.map(|export| export.name)))
            }
            Payload::ComponentImportSection(imports) if self.depth == 0 => {
                imports.into_iter().try_for_each(|import| self.add_import(import.map(|import| import.name.name)))
            }
            Payload::ImportSection(imports) if self.depth == 0 => {
                imports.into_imports().try_for_each(|import| self.add_import(import.map(|import| import.module)))
            }
            Payload::TypeSection(groups) => groups.into_iter().try_for_each(check_types),
            Payload::CoreTypeSection(types) => types.into_iter().try_for_each(|ty| match ty {
                Ok(CoreType::Rec(group)) => check_types(Ok(group)),
                Ok(CoreType::Module(declarations)) => declarations.into_iter().try_for_each(|declaration| {
                    if let ModuleTypeDeclaration::Type(group) = declaration { check_types(Ok(group)) } else { Ok(()) }
                }),
                Err(error) => Err(FileError::Corrupt(error)),
            }),
            Payload::FunctionSection(functions) => {
                self.functions += functions.count() as usize;
                self.function = 0;
                at_most("functions", self.functions, FUNCTIONS_MAX)
            }
            Payload::CodeSectionEntry(body) => {
                let number = self.function;
                self.function += 1;
                check_function(&body).map_err(|error| FileError::ComplexFunction { number, source: Box::new(error) })
            }
            Payload::MemorySection(memories) => {
                memories.into_iter().try_for_each(|memory| self.add_memory(&memory.map_err(FileError::Corrupt)?))
            }
            Payload::TableSection(tables) => {
                tables.into_iter().try_for_each(|table| self.add_table(&table.map_err(FileError::Corrupt)?.ty))
            }
            Payload::CustomSection(section) if section.name() == manifest::SECTION => {
                // The outermost section comes first in the file. A different second one may be a mistake, so it is
                // refused.
                match self.manifest.replace(section.data().to_vec()) {
                    Some(first) if first != section.data() => Err(FileError::Invalid(format!(
                        "the file has two different sections \"{}\"",
                        manifest::SECTION
                    ))),
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    fn add_export(&mut self, name: Result<&str, BinaryReaderError>) -> Result<(), FileError> {
        let name = name.map_err(FileError::Corrupt)?;
        let interface = name.split('#').next().unwrap_or(name);
        if interface.starts_with(super::PACKAGE) {
            self.interfaces.insert(interface.to_owned());
        }
        at_most("interfaces", self.interfaces.len(), INTERFACES_MAX)
    }

    fn add_import(&mut self, name: Result<&str, BinaryReaderError>) -> Result<(), FileError> {
        let name = name.map_err(FileError::Corrupt)?;
        self.imports_wasi |= name.starts_with("wasi");
        self.uses_helpers |= HELPERS.iter().any(|helper| name == super::interface(helper));
        self.uses_state |= name == super::interface("state") || name == super::interface("membership");
        self.imports_leases |= name == super::interface("request-leases");
        self.counts_deletes |= name == super::interface("delete-impact");
        Ok(())
    }

    fn add_memory(&mut self, memory: &MemoryType) -> Result<(), FileError> {
        self.memories += 1;
        at_most("memories", self.memories, MEMORIES_MAX as usize)?;
        let page_bytes = memory.page_size_log2.map_or(PAGE_BYTES, |log2| 1_u64.checked_shl(log2).unwrap_or(PAGE_BYTES));
        at_most("bytes of initial memory", memory.initial.saturating_mul(page_bytes), MEMORY_BYTES_MAX)
    }

    fn add_table(&mut self, table: &TableType) -> Result<(), FileError> {
        self.tables += 1;
        at_most("tables", self.tables, TABLES_MAX as usize)?;
        at_most("initial table elements", table.initial, TABLE_ELEMENTS_MAX as u64)
    }
}

/// Accepts only plain function types. Subtypes belong to the Wasm GC proposal, which is disabled for plugins. A host
/// that compiled them anyway could be made to abort (CVE-2026-140416).
fn check_types(group: Result<RecGroup, BinaryReaderError>) -> Result<(), FileError> {
    for ty in group.map_err(FileError::Corrupt)?.into_types() {
        let CompositeInnerType::Func(function) = &ty.composite_type.inner else {
            return Err(FileError::Invalid(
                "the file has types of garbage collection (Wasm GC), which plugins can't use".to_owned(),
            ));
        };
        if !ty.is_final || !ty.supertype_idxs.is_empty() {
            return Err(FileError::Invalid(
                "the file has a function type that can have subtypes, which plugins can't use".to_owned(),
            ));
        }
        at_most("parameters of a function or block", function.params().len(), PARAMETERS_MAX)?;
        at_most("results of a function or block", function.results().len(), RESULTS_MAX)?;
    }
    Ok(())
}

/// Checks a function's complexity. The caller prefixes the error with the function's number.
fn check_function(body: &FunctionBody<'_>) -> Result<(), FileError> {
    let excess =
        |what: &str, count: u64, max: u64| Err(FileError::Invalid(format!("{count} {what}, and the limit is {max}")));
    let bytes = body.as_bytes().len();
    if bytes > FUNCTION_BYTES_MAX {
        return excess("bytes", bytes as u64, FUNCTION_BYTES_MAX as u64);
    }
    let mut locals = 0_u64;
    for group in body.get_locals_reader().map_err(FileError::Corrupt)? {
        locals += u64::from(group.map_err(FileError::Corrupt)?.0);
    }
    if locals > LOCALS_MAX {
        return excess("locals", locals, LOCALS_MAX);
    }
    let ControlFlowStats { nesting, looped_uses } = flow_of(body)?;
    if nesting > NESTING_MAX {
        return excess("nested blocks", nesting as u64, NESTING_MAX as u64);
    }
    let looped_uses_max = LOOPED_USES_FREE + LOOPED_USES_PER_BYTE * bytes as u64;
    if looped_uses > looped_uses_max {
        return Err(FileError::Invalid(format!(
            "its {bytes} bytes use locals {looped_uses} times, counted once for each enclosing loop, and the limit \
             is {looped_uses_max}"
        )));
    }
    Ok(())
}

/// The depth of a function's blocks, and its uses of locals inside loops.
#[derive(Default)]
struct ControlFlowStats {
    nesting: usize,
    looped_uses: u64,
}

fn flow_of(body: &FunctionBody<'_>) -> Result<ControlFlowStats, FileError> {
    let mut flow = ControlFlowStats::default();
    // One entry for each enclosing block, which says whether it is a loop. There are never more entries than the code
    // has bytes.
    let mut enclosing = Vec::new();
    let mut loops = 0_u64;
    for operator in body.get_operators_reader().map_err(FileError::Corrupt)? {
        match operator.map_err(FileError::Corrupt)? {
            Operator::Block { .. } | Operator::If { .. } | Operator::TryTable { .. } => enclosing.push(false),
            Operator::Loop { .. } => {
                enclosing.push(true);
                loops += 1;
            }
            Operator::End => loops -= u64::from(enclosing.pop().unwrap_or(false)),
            Operator::LocalGet { .. } | Operator::LocalSet { .. } | Operator::LocalTee { .. } => {
                flow.looped_uses = flow.looped_uses.saturating_add(loops);
            }
            _ => {}
        }
        flow.nesting = flow.nesting.max(enclosing.len());
    }
    Ok(flow)
}

/// The names of a component's imports and exports. Type imports are left out, since they need nothing from the host.
#[derive(Default)]
pub struct Interfaces {
    pub imports: Vec<String>,
    pub exports: Vec<String>,
}

/// Reads the names without compiling the component.
pub fn read_interfaces(component: &[u8]) -> Result<Interfaces, FileError> {
    if is_script(component) {
        return Ok(Interfaces { imports: Vec::new(), exports: Vec::from_iter(inspect(component)?.interfaces) });
    }
    let mut interfaces = Interfaces::default();
    // Modules and components in the component have imports and exports too.
    let mut depth = 0_usize;
    for payload in Parser::new(0).parse_all(component) {
        match payload.map_err(FileError::Corrupt)? {
            Payload::ModuleSection { .. } | Payload::ComponentSection { .. } => depth += 1,
            Payload::End(_) => depth = depth.saturating_sub(1),
            Payload::ComponentImportSection(imports) if depth == 0 => {
                for import in imports {
                    let import = import.map_err(FileError::Corrupt)?;
                    if !matches!(import.ty, ComponentTypeRef::Type(_)) {
                        interfaces.imports.push(import.name.name.to_owned());
                    }
                }
            }
            Payload::ComponentExportSection(exports) if depth == 0 => {
                for export in exports {
                    interfaces.exports.push(export.map_err(FileError::Corrupt)?.name.name.to_owned());
                }
            }
            _ => {}
        }
    }
    Ok(interfaces)
}
