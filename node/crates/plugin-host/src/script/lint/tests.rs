use crate::Manifest;
use crate::script::Script;

fn lint(source: &str) -> Vec<String> {
    let header = "name = 'a'\nkind = 'admission'\nadmission.match = [{ ops = ['plain-delete'], prefix = '/p/' \
        }]\nkv_read = ['']";
    let file = format!("/* kuorum\n{header}\n*/\n{source}");
    let warnings = Script::parse(file.as_bytes()).unwrap().lint(&Manifest::of_file(file.as_bytes()).unwrap());
    warnings.iter().map(|warning| format!("{}: {}", warning.line - 6, warning.text)).collect()
}

const SCRIPT_WARNINGS: [(&str, &str); 34] = [
    ("it.value_bytes > 4", "1: there is no field value_bytes: did you mean valueBytes?"),
    ("`a\n${b?.taken_ms}`", "2: there is no field taken_ms: did you mean takenMs?"),
    ("/[/']/.test(op.kye)", "did you mean key?"),
    ("request.key", "there are ops, ctx"),
    ("ops.key", "ops is an array"),
    (
        "export const defaults = { max_bytes: 4 };\nf(config.maxBytes)",
        "2: there is no setting maxBytes: did you mean max_bytes?",
    ),
    ("const defaults = { max: 4 };", "write `export const defaults`"),
    ("op.text.length > 4", "as in op.text()"),
    ("it.type === 'plain-delete'", "did you mean 'delete'?"),
    ("ops[0].type == \"PUT\"", "did you mean 'put'?"),
    ("0 === op.lease", "write 0n"),
    ("ctx.nowMs - 1_000", "write 1_000n"),
    ("op.valueBytes !== 0n", "write 0"),
    ("kuorum.deleteImpact({ keys: f(1) }) > 0", "compare its keys"),
    ("op.key.startsWith('/p/')", "op.touches(prefix)"),
    ("op.key.includes('/p/')", "op.touches(prefix)"),
    ("/^.p/.test(op.key)", "op.touches(prefix)"),
    ("op.key !== '/p/a'", "op.touches(prefix)"),
    ("op.touches('/q/')", "not asked about keys under /q/"),
    ("op.touches('/p/*')", "no pattern"),
    ("op.valueBytes.length > 4", "valueBytes is the length"),
    ("op.type === 'put'", "never gets a put"),
    ("switch (op.type) { case 'DELETE': }", "did you mean 'delete'?"),
    ("['del'].includes(op.type)", "did you mean 'delete'?"),
    ("ops.forEach((op) => { if (f(op)) return { deny: 'no' }; })", "forEach drops the verdict"),
    ("for (const op in request.ops) f(op)", "of ops"),
    ("kuorum.get('/freeze') === 'true'", "?.value"),
    ("kuorum.lastVerifiedBackup()?.ageMs > max", "while there is no backup"),
    ("age > '1h'", "kuorum.ms('1h')"),
    ("({ a, dbBytes }) => dbBytes / 1024", "write 1024n"),
    ("const hour = new Date().getHours()", "always 1970"),
    ("let a, puts = 0\nexport function check() { if (++puts > 3) f(); }", "2: puts is global"),
    (
        "const seen = new Map();\nconst note = (key) => seen.set(key, 1);\nexport const check = () => { note(1); };",
        "2: seen is global",
    ),
    ("const seen = {};\nexport const check = function () { seen[f(1)].count += 1; };", "2: seen is global"),
];

#[test]
fn a_slip_is_named_with_its_line() {
    for (source, expected) in SCRIPT_WARNINGS {
        assert!(matches!(&lint(source)[..], [warning] if warning.contains(expected)), "{source}: {:?}", lint(source));
    }
}

#[test]
fn sound_code_has_no_warning() {
    for source in [
        "// op.value_bytes\n'op.value_bytes'; /* ctx.nowMs - 1 */",
        "op.json().value_bytes; const doc = op.json(); doc.spec.revision === 1 && doc.type === 'deleted'",
        "export const defaults = { value_bytes: 4 }; op.valueBytes > config.value_bytes",
        "const kb = (a, dbBytes) => dbBytes / 1024; const isBad = (doc) => doc.revision === 0 || doc.type === \
         'deleted';",
        "op.touches('/p/a') || op.touches('/') || op.type !== 'put' || kuorum.get('/a') === undefined || day > \
         '2026-01'",
        "ops.forEach((op) => { verdict = { deny: 'no' }; }); switch (op.type) { case 'delete': }",
        "const defaults = { max: 4 }; export { defaults };",
        "op.lease === 0n || op.lease == 0 || ctx.revision > 5 || Number(ctx.nowMs) / 1000; 2 * Object.keys(a).length",
        "const now = () => Date.now(); const clock = { now() { return new Date(); } }; const start = new Date(5);",
        "let limit; export function configure(config) { limit = config.max; } export function check() { f(limit); }",
        "const table = new Map(); list.forEach((it) => table.set(it, 1)); export const check = () => table.get(1);",
        "const sum = 1; export function check() { let sum = 0; sum += 1; other.sum = 2; }",
    ] {
        assert_eq!(lint(source), [""; 0], "{source}");
    }
}

#[test]
#[ignore = "slow"]
fn a_warning_about_broken_text_has_a_line_of_that_text() {
    for (source, _) in SCRIPT_WARNINGS {
        for (at, insert) in
            (0..source.len()).flat_map(|at| ["é", "`", "/[", "\\", "}", "/*", "'"].map(|insert| (at, insert)))
        {
            for broken in [format!("{}{insert}", &source[..at]), format!("{insert}{}", &source[at..])] {
                assert!(lint(&broken).iter().all(|warning| warning.starts_with(['1', '2', '3'])), "{broken}");
            }
        }
    }
}

#[test]
fn a_division_of_bigints_that_is_meant_as_a_fraction_is_reported() {
    let is_reported = |source: &str| lint(source).iter().any(|warning| warning.contains("rounds down"));
    for source in [
        "({ quotaBytes }) => it.inUseBytes / quotaBytes > 0.8",
        "0.8 <= input.liveKeys / input.versions",
        "Number(it.diskFreeBytes / total) < .1",
        "const share = it.inUseBytes / limit; if (share >= 0.8) f()",
        "export const defaults = { most: 0.8 }; f(input.liveKeys / 1000n > config.most)",
        "(it.dbBytes - it.inUseBytes) / it.dbBytes * 100n > 40n",
    ] {
        assert!(is_reported(source), "{source}");
    }
    for source in [
        "Number(it.inUseBytes) / Number(input.quotaBytes) > 0.8",
        "it.inUseBytes * 100n / input.quotaBytes > 80n",
        "(100n * it.inUseBytes) / input.quotaBytes > 80n",
        "100n * it.inUseBytes / input.quotaBytes > 80n",
        "it.inUseBytes > input.quotaBytes / 2n",
        "op.valueBytes / 1024 > 0.5",
    ] {
        assert!(!is_reported(source), "{source}");
    }
}
