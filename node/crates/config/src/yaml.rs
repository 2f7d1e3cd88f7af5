//! YAML as etcd reads it, with the line of every value.
//!
//! etcd's parser is a port of libyaml, as ours is, and gives scalars the meanings of YAML 1.1: `yes` is true, `010` is
//! eight, `1_000` is a thousand. It reads the first document only. Of two equal keys the later one wins, and a merge
//! key (`<<`) acts as if its keys were written in its position. Whatever these rules drop is reported as
//! [`DroppedKey`].

use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use kuorum_base::files::misplaced;
use libyaml_safer::{Event, EventData, Parser, ScalarStyle};

use super::number;

/// The deepest nesting, aliases included. Settings nest four deep.
const DEPTH_MAX: usize = 64;
/// Floats below this are exact.
const EXACT_MAX: f64 = 9_007_199_254_740_992.0;
const TAG_PREFIX: &str = "tag:yaml.org,2002:";

/// A value. Aliases share it, so no file takes much more memory than its size.
#[derive(Clone, Debug)]
pub(super) struct YamlNode {
    /// The line of its key, if it has one.
    pub(super) line: u64,
    pub(super) value: Rc<Yaml>,
    pub(super) has_anchor: bool,
    depth: usize,
}

#[derive(Debug)]
pub(super) enum Yaml {
    /// A scalar without quotes, whose type follows from its text.
    Plain(String),
    Quoted(String),
    List(Vec<YamlNode>),
    /// Sorted by key, which is the order in which etcd picks among keys that differ only in case.
    Mapping(BTreeMap<String, YamlNode>),
}

/// A key and value of the file that have no effect.
#[derive(Debug)]
pub(super) struct DroppedKey {
    pub(super) key: String,
    pub(super) node: YamlNode,
    /// The value that replaces it. `None` if the key is in a later document.
    pub(super) replaced_by: Option<YamlNode>,
}

/// The first document of a file.
pub(super) struct Document {
    /// `None` if the file has only comments.
    pub(super) root: Option<YamlNode>,
    pub(super) dropped: Vec<DroppedKey>,
}

/// The reason why a file is not YAML.
#[derive(Debug)]
pub(super) struct YamlError {
    pub(super) line: u64,
    pub(super) cause: String,
}

pub(super) fn parse(text: &str) -> Result<Document, YamlError> {
    // The parser needs a final newline.
    let text = format!("{text}\n");
    refuse_lone_tags(&text)?;
    let mut composer = Composer { text: &text, parser: parser(&text), anchors: BTreeMap::new(), dropped: Vec::new() };
    let root = composer.document()?;
    let mut dropped = std::mem::take(&mut composer.dropped);
    while root.is_some()
        && let Some(later) = composer.document()?
    {
        if let Yaml::Mapping(entries) = &*later.value {
            dropped.extend(entries.clone().into_iter().map(|(key, node)| DroppedKey { key, node, replaced_by: None }));
        }
    }
    Ok(Document { root, dropped })
}

fn parser(text: &str) -> Parser<&[u8]> {
    let mut parser = Parser::new();
    parser.set_input(text.as_bytes());
    parser
}

/// Refuses a tag without a value. The parser panics on `[!, a]`, but reports the tag if a space precedes the comma.
fn refuse_lone_tags(text: &str) -> Result<(), YamlError> {
    let is_lone = |event: &Event| {
        matches!(
            &event.data, EventData::Scalar { tag: Some(_), value, style: ScalarStyle::Plain, .. } if value.is_empty()
        )
    };
    match parser(&text.replace(',', " ,")).map_while(Result::ok).find(is_lone) {
        Some(event) => Err(YamlError { line: event.start_mark.line + 1, cause: "a tag (!) has no value".to_owned() }),
        None => Ok(()),
    }
}

struct Composer<'a> {
    text: &'a str,
    parser: Parser<&'a [u8]>,
    anchors: BTreeMap<String, YamlNode>,
    dropped: Vec<DroppedKey>,
}

impl Composer<'_> {
    fn document(&mut self) -> Result<Option<YamlNode>, YamlError> {
        loop {
            let event = self.next()?;
            match event.data {
                EventData::StreamStart { .. } | EventData::DocumentStart { .. } | EventData::DocumentEnd { .. } => {}
                EventData::StreamEnd => return Ok(None),
                _ => return self.node(event, 0).map(Some),
            }
        }
    }

    fn next(&mut self) -> Result<Event, YamlError> {
        self.parser.parse().map_err(|error| {
            let control = || self.text.lines().take_while(|line| !line.contains(is_forbidden)).count() as u64;
            let index = error.problem_mark().map_or_else(control, |mark| mark.line);
            let line = self.text.lines().nth(usize::try_from(index).unwrap_or(usize::MAX)).unwrap_or_default();
            let hint = match error.context().zip(error.context_mark()) {
                _ if line.trim_start_matches(' ').starts_with('\t') => "; indent with spaces, not tabs".to_owned(),
                _ if self.text.contains('\u{a0}') => {
                    "; the file has no-break spaces, which YAML does not treat as white space".to_owned()
                }
                Some((context, mark)) if !context.is_empty() && mark.line != index => {
                    format!(" {context} that begins in line {}", mark.line + 1)
                }
                _ => String::new(),
            };
            YamlError { line: index + 1, cause: format!("{}{hint}", error.problem()) }
        })
    }

    fn node(&mut self, event: Event, nesting: usize) -> Result<YamlNode, YamlError> {
        let line = event.start_mark.line + 1;
        let too_deep = || YamlError { line, cause: format!("values nest more than {DEPTH_MAX} deep") };
        if nesting > DEPTH_MAX {
            return Err(too_deep());
        }
        let (anchor, value) = match event.data {
            EventData::Alias { anchor } => {
                let unknown =
                    || YamlError { line, cause: format!("the alias *{anchor} has no anchor &{anchor} before it") };
                return Ok(YamlNode { line, ..self.anchors.get(&anchor).ok_or_else(unknown)?.clone() });
            }
            EventData::Scalar { anchor, tag, value, style, .. } => {
                (anchor, scalar(value, tag.as_deref(), style, line)?)
            }
            EventData::SequenceStart { anchor, .. } => (anchor, self.list(nesting + 1)?),
            EventData::MappingStart { anchor, .. } => (anchor, self.mapping(nesting + 1)?),
            _ => return Err(YamlError { line, cause: "a value is missing".to_owned() }),
        };
        let depth = match &value {
            Yaml::Plain(_) | Yaml::Quoted(_) => None,
            Yaml::List(items) => items.iter().map(|item| item.depth + 1).max(),
            Yaml::Mapping(entries) => entries.values().map(|entry| entry.depth + 1).max(),
        };
        let node = YamlNode { line, value: Rc::new(value), has_anchor: anchor.is_some(), depth: depth.unwrap_or(0) };
        self.anchors.extend(anchor.map(|anchor| (anchor, node.clone())));
        if node.depth > DEPTH_MAX { Err(too_deep()) } else { Ok(node) }
    }

    fn list(&mut self, nesting: usize) -> Result<Yaml, YamlError> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                Event { data: EventData::SequenceEnd, .. } => return Ok(Yaml::List(items)),
                event => items.push(self.node(event, nesting)?),
            }
        }
    }

    fn mapping(&mut self, nesting: usize) -> Result<Yaml, YamlError> {
        let (mut entries, mut written) = (BTreeMap::new(), BTreeMap::new());
        loop {
            let key = match self.next()? {
                Event { data: EventData::MappingEnd, .. } => return Ok(Yaml::Mapping(entries)),
                event => self.node(event, nesting)?,
            };
            let event = self.next()?;
            let value = YamlNode { line: key.line, ..self.node(event, nesting)? };
            let (new, is_merged) = match &*key.value {
                Yaml::Plain(name) if name == "<<" => (merged(&value)?, true),
                Yaml::Plain(name) | Yaml::Quoted(name) => (BTreeMap::from([(name.clone(), value)]), false),
                Yaml::List(_) | Yaml::Mapping(_) => {
                    let cause = format!("a key is {key}; was a template left unfilled?");
                    return Err(YamlError { line: key.line, cause });
                }
            };
            for (key, node) in new {
                // Overriding a merged key is intended, so only written keys are reported.
                if let Some(earlier) = written.remove(&key) {
                    self.dropped.push(DroppedKey { key: key.clone(), node: earlier, replaced_by: Some(node.clone()) });
                }
                written.extend((!is_merged).then(|| (key.clone(), node.clone())));
                entries.insert(key, node);
            }
        }
    }
}

fn is_forbidden(character: char) -> bool {
    character.is_control() && !matches!(character, '\t' | '\u{85}')
}

fn scalar(text: String, tag: Option<&str>, style: ScalarStyle, line: u64) -> Result<Yaml, YamlError> {
    match tag.and_then(|tag| tag.strip_prefix(TAG_PREFIX)) {
        Some("bool" | "int" | "float" | "null" | "merge") => Ok(Yaml::Plain(text)),
        Some("binary") => Err(YamlError { line, cause: "!!binary is not supported; write the text itself".to_owned() }),
        _ if tag.is_none() && style == ScalarStyle::Plain => Ok(Yaml::Plain(text)),
        _ => Ok(Yaml::Quoted(text)),
    }
}

/// The keys that `<<` merges. In a list of mappings, the first one that has a key wins.
fn merged(node: &YamlNode) -> Result<BTreeMap<String, YamlNode>, YamlError> {
    let sources = match &*node.value {
        Yaml::List(sources) => sources.as_slice(),
        _ => std::slice::from_ref(node),
    };
    let mut all = BTreeMap::new();
    for source in sources.iter().rev() {
        let cause = || format!("<< merges a section or a list of sections, not {source}");
        all.extend(source.mapping().ok_or_else(|| YamlError { line: node.line, cause: cause() })?.clone());
    }
    Ok(all)
}

impl YamlNode {
    fn plain(&self) -> Option<&str> {
        if let Yaml::Plain(text) = &*self.value { Some(text) } else { None }
    }

    pub(super) fn mapping(&self) -> Option<&BTreeMap<String, Self>> {
        if let Yaml::Mapping(entries) = &*self.value { Some(entries) } else { None }
    }

    pub(super) fn is_null(&self) -> bool {
        matches!(self.plain(), Some("" | "~" | "null" | "Null" | "NULL"))
    }

    pub(super) fn boolean(&self) -> Option<bool> {
        match self.text() {
            Some("y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON") => Some(true),
            Some("n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF") => Some(false),
            _ => self.true_or_false(),
        }
    }

    fn true_or_false(&self) -> Option<bool> {
        match self.plain()? {
            "true" | "True" | "TRUE" => Some(true),
            "false" | "False" | "FALSE" => Some(false),
            _ => None,
        }
    }

    /// The value if it is a whole number. Helm writes large ones as `8.589934592e+09`.
    pub(super) fn integer(&self) -> Option<i128> {
        let text = self.plain().filter(|text| !text.starts_with('_'))?.replace('_', "");
        let float = || text.parse::<f64>().ok().filter(|float| float.fract() == 0.0 && float.abs() < EXACT_MAX);
        #[expect(clippy::cast_possible_truncation, reason = "it has no fraction, and fits")]
        let whole = |float: f64| float as i128;
        let exact = number::signed(&text).map(i128::from).or_else(|_| number::unsigned(&text).map(i128::from));
        exact.ok().or_else(|| float().map(whole))
    }

    /// The value if it is a string. Scalars that only YAML 1.1 reads as another type, such as `no` or `007`, count as
    /// strings.
    pub(super) fn text(&self) -> Option<&str> {
        match &*self.value {
            Yaml::Quoted(text) => Some(text),
            Yaml::Plain(text) => {
                let is_padded = text.starts_with('0') && text.len() > 1 && !text.contains(['.', 'x']);
                let is_number = text.contains(|digit: char| digit.is_ascii_digit()) && text.parse::<f64>().is_ok();
                (!self.is_null() && self.true_or_false().is_none() && (is_padded || !is_number)).then_some(text)
            }
            Yaml::List(_) | Yaml::Mapping(_) => None,
        }
    }

    /// Returns true if two nodes are the same scalar, or one is an alias of the other.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        match (&*self.value, &*other.value) {
            (Yaml::Plain(one) | Yaml::Quoted(one), Yaml::Plain(other) | Yaml::Quoted(other)) => one == other,
            _ => Rc::ptr_eq(&self.value, &other.value),
        }
    }
}

/// The value as messages name it.
impl fmt::Display for YamlNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.value {
            Yaml::List(_) => f.write_str("a list"),
            Yaml::Mapping(_) => f.write_str("a section"),
            Yaml::Plain(_) if self.is_null() => f.write_str("null"),
            Yaml::Plain(text) if self.text().is_none() => f.write_str(text),
            Yaml::Plain(text) | Yaml::Quoted(text) if misplaced::is_content(text.as_str()) => {
                write!(f, "the string {}", misplaced::PLACEHOLDER)
            }
            Yaml::Plain(text) | Yaml::Quoted(text) => write!(f, "the string {text:?}"),
        }
    }
}
