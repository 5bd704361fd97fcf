//! Converts Python values to JSON and back, and refuses those that would not return unchanged.

use std::collections::HashSet;
use std::sync::Arc;

use jiter::{PythonParse, StringCacheMode, map_json_error};
use kontiki::shared::Changes;
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyDict, PyFloat, PyFrozenSet, PyInt, PyList, PySet, PyString, PyTuple};
use serde::Serialize;
use serde_json::value::RawValue;

/// A value stays text. A `Value` would round wide integers, and need many times the memory.
pub type Stored = Box<RawValue>;

/// serde_json reads at most 128 levels.
const MAX_DEPTH: usize = 100;
/// A `Limit` is checked each time that the output has grown by this.
const CHECK_INTERVAL_BYTES: usize = 64 << 10;
/// A reader in Rust would give such keys a special meaning.
const RESERVED_PREFIX: &str = "$serde_json::private::";

/// `kontiki_raft.replicated` reads them.
const TAGS: [&str; 4] = [DICT, FROZEN_SET, SET, TUPLE];
const DICT: &str = "(dict)";
const FROZEN_SET: &str = "(frozenset)";
const SET: &str = "(set)";
const TUPLE: &str = "(tuple)";

/// Decodes a result of a structure. Equal keys share one object.
#[pyfunction]
pub fn decode<'py>(py: Python<'py>, text: &str) -> PyResult<Bound<'py, PyAny>> {
    without_collector(py, || parse(py, text))
}

fn parse<'py>(py: Python<'py>, text: &str) -> PyResult<Bound<'py, PyAny>> {
    let parser = PythonParse { cache_mode: StringCacheMode::Keys, ..PythonParse::default() };
    parser
        .python_parse(py, text.as_bytes())
        .map_err(|error| map_json_error(text.as_bytes(), &error))
}

/// The new objects have no cycles, but the collector would search them again and again. `create` must run no
/// Python code.
fn without_collector<T>(_: Python<'_>, create: impl FnOnce() -> T) -> T {
    // SAFETY: this thread has the GIL, and keeps it.
    let was_enabled = unsafe { pyo3::ffi::PyGC_Disable() } == 1;
    let value = create();
    if was_enabled {
        // SAFETY: as above.
        unsafe { pyo3::ffi::PyGC_Enable() };
    }
    value
}

/// The changes of a map. Their values are decoded where they are, because they can be large.
#[pyclass(frozen)]
#[derive(Clone)]
pub struct EncodedChanges(pub Arc<Changes<Stored>>);

#[pymethods]
impl EncodedChanges {
    /// Returns the fields of `Changes`. Each changed key has a pair of its value and its version.
    fn decode<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        let (changes, changed) = (&*self.0, PyDict::new(py));
        without_collector(py, || {
            changes.changed.iter().try_for_each(|(key, found)| {
                changed.set_item(key, (parse(py, found.value.get())?, found.version))
            })
        })?;
        let removed = Vec::from_iter(&changes.removed);
        (changes.version, changes.is_complete, changed, removed).into_pyobject(py)
    }
}

/// Encodes a command or a query. Tuples become lists. Errors call the value `name`.
#[pyfunction]
pub fn encode(value: &Bound<'_, PyAny>, name: &str) -> PyResult<String> {
    Writer::default().finish(value, name)
}

/// Encodes the result of a method, in the format of `kontiki_raft._outcome`.
#[pyfunction]
pub fn encode_reply(value: &Bound<'_, PyAny>) -> PyResult<String> {
    let mut writer = Writer { out: b"[".to_vec(), ..Writer::default() };
    writer.write(value, 0).map_err(|Refusal { path, problem }| {
        let problem = format!("{problem}. The method has run, and its changes remain");
        Refusal { path, problem }.into_error("reply")
    })?;
    writer.out.push(b']');
    Ok(writer.into_text())
}

/// Encodes a value of a structure. Its integers can have 128 bits, as in Rust, and its keys are sorted.
#[pyfunction]
pub fn encode_stored(value: &Bound<'_, PyAny>, name: &str) -> PyResult<String> {
    Writer { is_stored: true, sorts_keys: true, ..Writer::default() }.finish(value, name)
}

/// Encodes a state. It must contain no list, set or dict twice.
///
/// A tuple, a set or a dict with other keys than texts becomes a list below one of the `TAGS`. Such a state
/// is the only item of a list, so that a node without tags refuses it.
#[pyfunction]
pub fn encode_state(value: &Bound<'_, PyAny>, name: &str) -> PyResult<String> {
    Writer { containers: Some(HashSet::new()), ..Writer::default() }.finish(value, name)
}

/// Like `encode_state`, but the order of the keys in a dict has no effect. Fails soon after `is_over` has
/// returned true.
#[pyfunction]
pub fn encode_sorted_state(value: &Bound<'_, PyAny>, is_over: Py<PyAny>) -> PyResult<String> {
    let writer = Writer {
        containers: Some(HashSet::new()),
        sorts_keys: true,
        limit: Some(Limit { is_over, checked_bytes: 0 }),
        ..Writer::default()
    };
    writer.finish(value, "state")
}

/// Encodes a call as a list with the name of the method, its arguments, and its keyword arguments.
pub fn encode_call(
    method: &str,
    args: &Bound<'_, PyAny>,
    kwargs: &Bound<'_, PyAny>,
) -> PyResult<String> {
    let mut writer = Writer { out: Vec::with_capacity(128), ..Writer::default() };
    writer.out.push(b'[');
    serde_json::to_writer(&mut writer.out, method).expect("a vector accepts any text");
    for (value, name) in [(args, "args"), (kwargs, "kwargs")] {
        writer.out.push(b',');
        writer.write(value, 0).map_err(|refusal| refusal.into_error(name))?;
    }
    writer.out.push(b']');
    Ok(writer.into_text())
}

#[derive(Default)]
struct Writer {
    out: Vec<u8>,
    /// The addresses of the lists, sets and dicts so far, if the value is a state.
    containers: Option<HashSet<usize>>,
    is_stored: bool,
    sorts_keys: bool,
    has_tags: bool,
    limit: Option<Limit>,
}

/// Ends the work of a writer early.
struct Limit {
    is_over: Py<PyAny>,
    /// The length of the output at the last call of `is_over`.
    checked_bytes: usize,
}

impl Limit {
    fn check(&mut self, py: Python<'_>, written_bytes: usize) -> Result<(), Refusal> {
        if written_bytes < self.checked_bytes + CHECK_INTERVAL_BYTES {
            return Ok(());
        }
        self.checked_bytes = written_bytes;
        let is_over = self.is_over.bind(py).call0().and_then(|it| it.is_truthy()).unwrap_or(true);
        if is_over { Err(Refusal::new("is too large")) } else { Ok(()) }
    }
}

struct Refusal {
    /// The subscripts that lead to the value.
    path: String,
    problem: String,
}

impl Refusal {
    fn new(problem: impl Into<String>) -> Refusal {
        Refusal { path: String::new(), problem: problem.into() }
    }

    fn below(self, key: impl std::fmt::Debug) -> Refusal {
        Refusal { path: format!("[{key:?}]{}", self.path), ..self }
    }

    fn into_error(self, name: &str) -> PyErr {
        let Refusal { path, problem } = self;
        PyTypeError::new_err(format!("JSON cannot keep {name}{path}, because it {problem}"))
    }
}

impl Writer {
    fn finish(mut self, value: &Bound<'_, PyAny>, name: &str) -> PyResult<String> {
        self.write(value, 0).map_err(|refusal| refusal.into_error(name))?;
        Ok(if self.has_tags { format!("[{}]", self.into_text()) } else { self.into_text() })
    }

    fn into_text(self) -> String {
        String::from_utf8(self.out).expect("JSON is UTF-8")
    }

    fn write(&mut self, value: &Bound<'_, PyAny>, depth: usize) -> Result<(), Refusal> {
        if depth > MAX_DEPTH {
            return Err(Refusal::new(format!("is more than {MAX_DEPTH} levels deep")));
        }
        if let Some(limit) = &mut self.limit {
            limit.check(value.py(), self.out.len())?;
        }
        let is_state = self.containers.is_some();
        if let Ok(text) = value.cast_exact::<PyString>() {
            self.write_text(text)
        } else if value.is_exact_instance_of::<PyInt>() {
            self.write_integer(value)
        } else if let Ok(number) = value.cast_exact::<PyFloat>() {
            let number = serde_json::Number::from_f64(number.value());
            self.write_json(&number.ok_or_else(|| Refusal::new("is not finite"))?)
        } else if let Ok(flag) = value.cast_exact::<PyBool>() {
            self.push(if flag.is_true() { "true" } else { "false" })
        } else if value.is_none() {
            self.push("null")
        } else if let Ok(list) = value.cast_exact::<PyList>() {
            self.enter(value)?;
            self.write_list(list.iter(), depth)
        } else if let Ok(tuple) = value.cast_exact::<PyTuple>() {
            match is_state {
                true => self.write_tagged(TUPLE, tuple.iter(), depth),
                false => self.write_list(tuple.iter(), depth),
            }
        } else if let Ok(dict) = value.cast_exact::<PyDict>() {
            self.enter(value)?;
            match is_state && needs_tag(dict) {
                true => self.write_pairs(dict, depth),
                false => self.write_dict(dict, depth),
            }
        } else if let (Ok(set), true) = (value.cast_exact::<PySet>(), is_state) {
            self.enter(value)?;
            self.write_tagged(SET, set.iter(), depth)
        } else if let (Ok(set), true) = (value.cast_exact::<PyFrozenSet>(), is_state) {
            self.write_tagged(FROZEN_SET, set.iter(), depth)
        } else {
            Err(Refusal::new(format!("has the type {}", type_name(value))))
        }
    }

    fn push(&mut self, text: &str) -> Result<(), Refusal> {
        self.out.extend_from_slice(text.as_bytes());
        Ok(())
    }

    fn enter(&mut self, container: &Bound<'_, PyAny>) -> Result<(), Refusal> {
        match self.containers.as_mut().is_none_or(|it| it.insert(container.as_ptr() as usize)) {
            true => Ok(()),
            false => Err(Refusal::new("is the same object as another part of the state")),
        }
    }

    fn write_json(&mut self, value: &(impl Serialize + ?Sized)) -> Result<(), Refusal> {
        serde_json::to_writer(&mut self.out, value).map_err(|error| Refusal::new(error.to_string()))
    }

    fn write_integer(&mut self, value: &Bound<'_, PyAny>) -> Result<(), Refusal> {
        if let Ok(number) = value.extract::<i64>() {
            self.write_json(&number)
        } else if let Ok(number) = value.extract::<u64>() {
            self.write_json(&number)
        } else if !self.is_stored {
            Err(Refusal::new("has more than 64 bits"))
        } else if let Ok(number) = value.extract::<i128>() {
            self.write_json(&number)
        } else {
            let number = value.extract::<u128>();
            self.write_json(&number.map_err(|_| Refusal::new("has more than 128 bits"))?)
        }
    }

    fn write_text(&mut self, text: &Bound<'_, PyString>) -> Result<(), Refusal> {
        let text = text.to_str().map_err(|_| Refusal::new("contains a lone surrogate"))?;
        if self.is_stored && text.starts_with(RESERVED_PREFIX) {
            return Err(Refusal::new(format!("starts with {RESERVED_PREFIX}, which is reserved")));
        }
        self.write_json(text)
    }

    fn write_list<'py>(
        &mut self,
        items: impl Iterator<Item = Bound<'py, PyAny>>,
        depth: usize,
    ) -> Result<(), Refusal> {
        self.push("[")?;
        for (position, item) in items.enumerate() {
            self.push(if position == 0 { "" } else { "," })?;
            self.write(&item, depth + 1).map_err(|refusal| refusal.below(position))?;
        }
        self.push("]")
    }

    /// The order of a set differs between processes, so its items are sorted.
    fn write_tagged<'py>(
        &mut self,
        tag: &str,
        items: impl Iterator<Item = Bound<'py, PyAny>>,
        depth: usize,
    ) -> Result<(), Refusal> {
        self.write_below(tag, tag != TUPLE, items.enumerate(), |writer, (position, item)| {
            writer.write(&item, depth + 1).map_err(|refusal| refusal.below(position))
        })
    }

    fn write_pairs(&mut self, dict: &Bound<'_, PyDict>, depth: usize) -> Result<(), Refusal> {
        self.write_below(DICT, self.sorts_keys, dict.iter(), |writer, (key, item)| {
            writer.push("[")?;
            writer
                .write(&key, depth + 1)
                .map_err(|it| Refusal::new(format!("has a key that {}", it.problem)))?;
            writer.push(",")?;
            writer.write(&item, depth + 1).map_err(|refusal| refusal.below(&key))?;
            writer.push("]")
        })
    }

    /// Writes an object whose only key is the tag, with a list of the items.
    fn write_below<T>(
        &mut self,
        tag: &str,
        is_sorted: bool,
        items: impl Iterator<Item = T>,
        write: impl Fn(&mut Writer, T) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        self.has_tags = true;
        self.out.extend([b"{\"", tag.as_bytes(), b"\":["].into_iter().flatten());
        let (start, mut ranges) = (self.out.len(), Vec::new());
        for item in items {
            self.push(if self.out.len() == start { "" } else { "," })?;
            let from = self.out.len() - start;
            write(self, item)?;
            ranges.extend(is_sorted.then(|| from..self.out.len() - start));
        }
        if is_sorted {
            let written = self.out.split_off(start);
            let mut texts = Vec::from_iter(ranges.into_iter().map(|range| &written[range]));
            texts.sort_unstable();
            self.out.extend(texts.join(&b','));
        }
        self.push("]}")
    }

    /// Usually keeps the order of the keys, because programs can see it.
    fn write_dict(&mut self, dict: &Bound<'_, PyDict>, depth: usize) -> Result<(), Refusal> {
        if !self.sorts_keys {
            return self.write_items(dict.iter(), depth);
        }
        let items = Vec::from_iter(dict.iter());
        let mut sorted = Vec::from_iter(items.iter().map(|item| (text_of(&item.0), item)));
        sorted.sort_unstable_by_key(|(key, _)| *key);
        self.write_items(sorted.into_iter().map(|(_, item)| item.clone()), depth)
    }

    fn write_items<'py>(
        &mut self,
        items: impl Iterator<Item = (Bound<'py, PyAny>, Bound<'py, PyAny>)>,
        depth: usize,
    ) -> Result<(), Refusal> {
        self.push("{")?;
        for (position, (key, item)) in items.enumerate() {
            let Ok(key) = key.cast_exact::<PyString>() else {
                return Err(Refusal::new(format!("has a key of the type {}", type_name(&key))));
            };
            self.push(if position == 0 { "" } else { "," })?;
            self.write_text(key)?;
            self.push(":")?;
            self.write(&item, depth + 1).map_err(|refusal| refusal.below(key.to_string_lossy()))?;
        }
        self.push("}")
    }
}

/// Returns whether JSON cannot keep the keys, or the dict would be taken for a tagged value.
fn needs_tag(dict: &Bound<'_, PyDict>) -> bool {
    let is_tag = |key| dict.len() == 1 && text_of(&key).is_some_and(|text| TAGS.contains(&text));
    dict.iter().any(|(key, _)| !key.is_exact_instance_of::<PyString>() || is_tag(key))
}

fn text_of<'a>(key: &'a Bound<'_, PyAny>) -> Option<&'a str> {
    key.cast_exact::<PyString>().ok()?.to_str().ok()
}

fn type_name(value: &Bound<'_, PyAny>) -> String {
    value.get_type().name().map(|name| name.to_string()).unwrap_or_default()
}
