//! Expressions in the Common Expression Language (CEL), such as `payload.temperature > 30`.

mod decode;
mod fields;

use std::cell::OnceCell;
use std::sync::{Arc, LazyLock};
use std::thread;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use cel::common::ast::{CallExpr, EntryExpr, Expr, operators};
use cel::{Context, Env, ExecutionError, IdedExpr};
use serde_json::{Map, Value};
use sluice_mqtt::mount::tenant_of_client;
use tokio::runtime::{Handle, RuntimeFlavor};

use self::decode::DECODE;
pub use self::fields::FieldPath;
use crate::output::{Fields, Output};
use crate::{Decoder, Message, arithmetic, functions, json, time};

const MAX_EXPRESSION_BYTES: usize = 1000;

const NO_FIELDS: &str = "the payload is not a JSON object or array";

/// Stack size of the compiler thread. Only the pages that it touches consume memory.
const COMPILER_STACK_BYTES: usize = 64 << 20;

/// Maximum nesting depth. Each level uses stack space during evaluation.
const MAX_DEPTH: usize = 40;

/// For payloads above this size, parsing and evaluation run in `block_in_place`, so that they do
/// not delay session tasks.
const LARGE_PAYLOAD_BYTES: usize = 16 * 1024;

/// An `f64` represents all integers up to this one exactly.
const MAX_EXACT_INTEGER: u64 = 1 << 53;

/// The CEL standard library, with [`arithmetic`] and [`functions`].
static ENVIRONMENT: LazyLock<Arc<Env>> = LazyLock::new(|| {
    let mut environment = Env::stdlib().with_optional_support(false);
    arithmetic::declare(&mut environment);
    functions::declare(&mut environment);
    Arc::new(environment)
});

/// The functions allowed in addition to operators and the `has` macro. `matches` is excluded,
/// because it would recompile its pattern for every message.
const FUNCTIONS: [&str; 16] = [
    "bool",
    "bytes",
    "contains",
    DECODE,
    "double",
    "endsWith",
    "hex",
    "int",
    "size",
    "startsWith",
    "string",
    "timestamp",
    "type",
    "uint",
    "unixMillis",
    "xmlEscape",
];

/// The names that the result of `type(...)` can be compared with. CEL parses them as variables.
const TYPE_NAMES: [&str; 9] =
    ["bool", "bytes", "double", "int", "list", "map", "null_type", "string", "uint"];
/// The variables available in expressions.
pub(crate) const VARIABLES: [&str; 23] = [
    "topic",
    "levels",
    "payload",
    "payloadJson",
    "payloadError",
    "payloadBytes",
    "payloadText",
    "payloadEncoding",
    "clientId",
    "username",
    "qos",
    "retain",
    "ts",
    "time",
    "id",
    "props",
    "contentType",
    "responseTopic",
    "correlationData",
    "eventType",
    "tenant",
    "ownClientId",
    "key",
];
/// The variables that a message in Sluice lacks.
pub(crate) const NOT_IN_MESSAGES: &[&str] = &["key"];

/// Stands for `payload` where an expression reads a field of it, which may be decoded. A bare
/// `payload` is never decoded, because targets may expect its bytes. No expression can spell this.
const PAYLOAD_FIELDS: &str = "payload fields";
/// The same for `payloadJson`. In a program, both have their 64-bit integers as numbers.
const JSON_FIELDS: &str = "payloadJson fields";
const FIELDS_OF: [(&str, &str); 2] = [(PAYLOAD_FIELDS, "payload"), (JSON_FIELDS, "payloadJson")];
/// The variables whose fields are those of the decoded payload.
const FIELD_ROOTS: [&str; 3] = [PAYLOAD_FIELDS, JSON_FIELDS, "payloadJson"];
pub(crate) const DECODED_VARIABLES: [&str; 3] = [PAYLOAD_FIELDS, "payloadJson", "payloadError"];

/// Provides the variables of one message. The payload is parsed on first use, and all expressions
/// share the result.
pub(crate) struct ExpressionContext<'a> {
    pub(crate) message: &'a Message,
    decoder: Option<&'a Arc<dyn Decoder>>,
    /// The payload, or in the contexts `decoded` and `numeric` its JSON.
    bytes: &'a Bytes,
    decoded: Option<Box<Self>>,
    numeric: Option<Box<Self>>,
    payload: OnceCell<Value>,
    cel_payload: OnceCell<cel::Value>,
    raw_payload: OnceCell<Output>,
    /// `None` unless the payload is a JSON object.
    raw_fields: OnceCell<Option<Fields>>,
}

impl<'a> ExpressionContext<'a> {
    pub(crate) fn new(message: &'a Message) -> Self {
        let json = message.decoded.as_ref().and_then(|decoded| decoded.as_ref().ok());
        let decoded = json.map(|json| Box::new(Self::of_bytes(message, json)));
        let numeric =
            message.numeric_json.as_ref().map(|json| Box::new(Self::of_bytes(message, json)));
        Self { decoded, numeric, ..Self::of_bytes(message, &message.payload) }
    }

    /// For a message from another system, which the caller has not prepared.
    pub(crate) fn of_received(message: &'a Message, decoder: Option<&'a Arc<dyn Decoder>>) -> Self {
        Self { decoder, ..Self::of_bytes(message, &message.payload) }
    }

    fn of_bytes(message: &'a Message, bytes: &'a Bytes) -> Self {
        Self {
            message,
            decoder: message.decoder.as_ref(),
            bytes,
            decoded: None,
            numeric: None,
            payload: OnceCell::new(),
            cel_payload: OnceCell::new(),
            raw_payload: OnceCell::new(),
            raw_fields: OnceCell::new(),
        }
    }

    /// The context whose payload is `payloadJson`.
    fn decoded(&self) -> &Self {
        self.decoded.as_deref().unwrap_or(self)
    }

    /// Why the variable has no value. `payload` always has one, because JSON can use any topic.
    fn decoding_error(&self, variable: &str) -> Option<&String> {
        let error = self.message.decoded.as_ref()?.as_ref().err();
        error.filter(|_| matches!(variable, "payloadJson" | JSON_FIELDS))
    }

    /// The payload as JSON if it is valid JSON, else as text if it is valid UTF-8, else in base64.
    pub(crate) fn payload(&self) -> &Value {
        self.payload.get_or_init(|| {
            let payload = self.bytes;
            let as_string = || match str::from_utf8(payload) {
                Ok(text) => text.into(),
                Err(_) => STANDARD.encode(payload).into(),
            };
            self.run_blocking_if_large(|| json::parse(payload).unwrap_or_else(|_| as_string()))
        })
    }

    /// Like [`Self::payload`], but leaves the numbers as they are.
    fn raw_payload(&self) -> &Output {
        self.raw_payload.get_or_init(|| {
            let payload = self.bytes;
            let Ok(text) = str::from_utf8(payload) else { return Output::Bytes(payload.clone()) };
            serde_json::from_str(text).map_or_else(|_| Output::Value(text.into()), Output::from_raw)
        })
    }

    /// Returns `None` if a field is missing.
    fn resolve_path(&self, variable: &str, steps: &[String]) -> Option<Output> {
        let (start, steps) = match (variable, steps) {
            ("payloadJson" | PAYLOAD_FIELDS, _) => {
                return self.decoded().resolve_path("payload", steps);
            }
            ("payload", [first, rest @ ..]) => {
                match self.raw_fields.get_or_init(|| self.raw_payload().fields()) {
                    Some(fields) => (fields.get(first)?.clone(), rest),
                    None => (self.raw_payload().get(first)?, rest),
                }
            }
            ("payload", _) => (self.raw_payload().clone(), steps),
            ("payloadBytes", _) => (Output::Bytes(self.message.payload.clone()), steps),
            ("correlationData", _) => {
                (Output::Bytes(self.message.correlation_data.clone()?), steps)
            }
            _ => (Output::Value(self.variable(variable)), steps),
        };
        steps.iter().try_fold(start, |value, step| value.get(step))
    }

    fn payload_has_fields(&self) -> bool {
        matches!(self.decoded().payload(), Value::Object(_) | Value::Array(_))
    }

    fn cel_variable(&self, name: &str) -> cel::Value {
        match name {
            "payload" => self.cel_payload.get_or_init(|| to_cel(self.payload())).clone(),
            "payloadJson" => self.decoded().cel_variable("payload"),
            PAYLOAD_FIELDS | JSON_FIELDS => {
                self.numeric.as_deref().unwrap_or(self).cel_variable("payload")
            }
            "payloadBytes" => self.message.payload.to_vec().into(),
            other => to_cel(&self.variable(other)),
        }
    }

    pub(crate) fn run_blocking_if_large<T>(&self, work: impl FnOnce() -> T) -> T {
        run_blocking_if(
            self.bytes.len().max(self.decoded().bytes.len()) > LARGE_PAYLOAD_BYTES,
            work,
        )
    }

    fn variable(&self, name: &str) -> Value {
        let message = self.message;
        match name {
            "payloadError" => message.decoded.clone().and_then(Result::err).into(),
            "payloadText" => str::from_utf8(&message.payload).ok().into(),
            "payloadEncoding" => str::from_utf8(&message.payload).err().map(|_| "base64").into(),
            "topic" => message.topic.as_str().into(),
            "levels" => message.topic.split('/').collect(),
            "clientId" => (*message.client_id).into(),
            "tenant" => tenant_of_client(&message.client_id).into(),
            "ownClientId" => message.own_client_id().into(),
            "username" => message.username.clone().into(),
            "eventType" => message.event_name().into(),
            "qos" => message.qos.into(),
            "retain" => message.retain.into(),
            "ts" => message.received_ms.into(),
            "time" => time::rfc3339(message.received_ms).into(),
            "id" => message.id.to_string().into(),
            "props" => message.user_properties.iter().cloned().collect(),
            "key" => {
                message.correlation_data.as_deref().and_then(|it| str::from_utf8(it).ok()).into()
            }
            "contentType" => message.content_type.clone().into(),
            "responseTopic" => message.response_topic.clone().into(),
            "correlationData" => {
                message.correlation_data.as_ref().map(|data| STANDARD.encode(data)).into()
            }
            _ => Value::Null,
        }
    }
}

#[derive(Debug)]
pub(crate) enum Expression {
    /// A variable followed by field names or indexes, the most common kind of expression. Paths
    /// bypass the interpreter and return numbers exactly as they are in the payload.
    Path { variable: String, steps: Vec<String> },
    Program {
        program: IdedExpr,
        /// The variables that the program uses. Only these are computed for a message.
        variables: Vec<&'static str>,
        /// See [`Self::field_paths`].
        paths: Vec<FieldPath>,
        /// See [`Self::decoded_paths`].
        decoded_paths: Vec<FieldPath>,
    },
}

/// Why an expression has no value.
pub(crate) enum EvaluationError {
    /// The expression refers to a missing field, for example of `payload` or `props`.
    MissingField,
    Other(String),
}

impl Expression {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        Self::parse_without(text, NOT_IN_MESSAGES)
    }

    /// Refuses the variables in `lacking`.
    pub(crate) fn parse_without(text: &str, lacking: &[&str]) -> Result<Self, String> {
        let known = Vec::from_iter(VARIABLES.into_iter().filter(|name| !lacking.contains(name)));
        if text.len() > MAX_EXPRESSION_BYTES {
            return Err(format!("the expression is longer than {MAX_EXPRESSION_BYTES} bytes"));
        }
        if let Some(path) = parse_path(text, &known) {
            return path;
        }
        let mut program = compile(text)?;
        let [paths, decoded_paths] = [&FIELD_ROOTS[..], &[DECODE]].map(|roots| {
            let mut paths = Vec::new();
            fields::visit(&mut program, roots, &mut |path| {
                paths.push(path.clone());
                None
            });
            paths
        });
        let used = program.references();
        let variables: Vec<_> = known
            .iter()
            .copied()
            .chain([PAYLOAD_FIELDS, JSON_FIELDS])
            .filter(|name| used.has_variable(name))
            .collect();
        let is_known = |name: &&str| variables.contains(name) || TYPE_NAMES.contains(name);
        if let Some(unknown) = used.variables().into_iter().find(|name| !is_known(name)) {
            return Err(unknown_variable(unknown, &known));
        }
        Ok(Expression::Program { program, variables, paths, decoded_paths })
    }

    /// Reads `header.NAME` in a template of a Kafka source. The name can contain any character.
    pub(crate) fn parse_header(text: &str) -> Option<Self> {
        let name = text.strip_prefix("header.").filter(|name| !name.is_empty())?;
        Some(Self::Path { variable: "props".into(), steps: vec![name.into()] })
    }

    /// Like [`Self::field_paths`], within the results of `decode`. Each begins with the message type.
    pub(crate) fn decoded_paths(&self) -> &[FieldPath] {
        match self {
            Self::Path { .. } => &[],
            Self::Program { decoded_paths, .. } => decoded_paths,
        }
    }

    /// The path of each named step that the expression takes within a decoded payload.
    pub(crate) fn field_paths(&self) -> Vec<FieldPath> {
        match self {
            Self::Path { variable, steps } if FIELD_ROOTS.contains(&variable.as_str()) => (1
                ..=steps.len())
                .map(|end| steps[..end].iter().cloned().map(Some).collect())
                .collect(),
            Self::Path { .. } => Vec::new(),
            Self::Program { paths, .. } => paths.clone(),
        }
    }

    /// Replaces the names from a `.proto` file with those in the message's JSON. Returns `None` if
    /// there is nothing to replace.
    fn with_json_names(&self, context: &ExpressionContext<'_>) -> Option<Self> {
        let names = context.message.json_names.as_ref();
        if names.is_none() && self.decoded_paths().is_empty() {
            return None;
        }
        let mut rename = |path: &FieldPath| (names?.0)(path);
        let mut rename_decoded = |path: &FieldPath| {
            let (message_type, path) = path.split_first()?;
            context.decoder?.json_name(message_type.as_deref()?, path)
        };
        match self {
            Self::Path { variable, steps } => {
                let renamed = Vec::from_iter(self.field_paths().iter().map(rename));
                renamed.iter().any(Option::is_some).then(|| {
                    let steps =
                        renamed.iter().zip(steps).map(|(new, old)| new.as_ref().unwrap_or(old));
                    Self::Path { variable: variable.clone(), steps: steps.cloned().collect() }
                })
            }
            Self::Program { program, variables, paths, decoded_paths } => {
                let first = paths.iter().find_map(rename);
                first.or_else(|| decoded_paths.iter().find_map(rename_decoded))?;
                let mut program = program.clone();
                fields::visit(&mut program, &FIELD_ROOTS, &mut rename);
                fields::visit(&mut program, &[DECODE], &mut rename_decoded);
                let (variables, paths, decoded_paths) = (variables.clone(), Vec::new(), Vec::new());
                Some(Self::Program { program, variables, paths, decoded_paths })
            }
        }
    }

    pub(crate) fn uses_variable(&self, name: &str) -> bool {
        let is_it = |used: &str| used == name || FIELDS_OF.contains(&(used, name));
        match self {
            Expression::Path { variable, .. } => is_it(variable),
            Expression::Program { variables, .. } => variables.iter().copied().any(is_it),
        }
    }

    /// Evaluates the expression. Returns `null` if it refers to a missing field.
    pub(crate) fn output(&self, context: &ExpressionContext<'_>) -> Result<Output, String> {
        // The first call compiles the schemas, and a small payload can expand.
        match run_blocking_if(!self.decoded_paths().is_empty(), || self.evaluate(context)) {
            Ok(value) => Ok(value),
            Err(EvaluationError::MissingField) => Ok(Output::NULL),
            Err(EvaluationError::Other(reason)) => Err(reason),
        }
    }

    fn value(&self, context: &ExpressionContext<'_>) -> Result<Value, String> {
        self.output(context)?.into_value()
    }

    /// Whether the expression is just this variable.
    #[cfg(feature = "postgresql")]
    pub(crate) fn is_variable(&self, name: &str) -> bool {
        matches!(self, Self::Path { variable, steps } if variable == name && steps.is_empty())
    }

    /// Returns whether the message satisfies this condition. A condition is false if it evaluates
    /// to `null`, for example because it needs a field that is missing.
    pub(crate) fn is_true(&self, context: &ExpressionContext<'_>) -> Result<bool, String> {
        if let Expression::Path { variable, steps } = self
            && matches!(variable.as_str(), "payloadJson" | PAYLOAD_FIELDS)
            && !steps.is_empty()
            && !context.payload_has_fields()
        {
            return Err(NO_FIELDS.into());
        }
        match self.value(context)? {
            Value::Bool(value) => Ok(value),
            Value::Null => Ok(false),
            other => Err(format!("the condition evaluates to {other}, expected true or false")),
        }
    }

    fn evaluate(&self, context: &ExpressionContext<'_>) -> Result<Output, EvaluationError> {
        let renamed = self.with_json_names(context);
        let (program, variables) = match renamed.as_ref().unwrap_or(self) {
            Expression::Path { variable, steps } => {
                if let Some(reason) = context.decoding_error(variable) {
                    let reason = format!("cannot decode the payload: {reason}");
                    return Err(EvaluationError::Other(reason));
                }
                let resolve = || context.resolve_path(variable, steps);
                let is_parsed =
                    matches!(variable.as_str(), "payload" | "payloadJson" | PAYLOAD_FIELDS);
                let found =
                    if is_parsed { context.run_blocking_if_large(resolve) } else { resolve() };
                return found.ok_or(EvaluationError::MissingField);
            }
            Expression::Program { program, variables, .. } => (program, variables),
        };
        context.run_blocking_if_large(|| {
            let mut cel_context = Context::with_env(Arc::clone(&ENVIRONMENT));
            for variable in variables.iter().filter(|it| context.decoding_error(it).is_none()) {
                cel_context.add_variable_from_value(*variable, context.cel_variable(variable));
            }
            if !self.decoded_paths().is_empty() {
                let decoder = context.decoder.cloned();
                let decode = move |value: cel::Value, name: Arc<String>| {
                    decode::call(decoder.as_ref(), &value, &name)
                        .and_then(|text| json::parse(text.as_bytes()).map_err(|it| it.to_string()))
                        .map(|decoded| to_cel(&decoded))
                        .map_err(|reason| ExecutionError::function_error(DECODE, reason))
                };
                cel_context.add_function(DECODE, decode).expect("the name is unused");
            }
            match cel_context.resolve(program) {
                Ok(cel::Value::Bytes(bytes)) => Ok(Output::Bytes(bytes.to_vec().into())),
                Ok(value) => from_cel(&value).map(Output::Value).map_err(EvaluationError::Other),
                Err(ExecutionError::NoSuchKey(_)) => Err(EvaluationError::MissingField),
                // The expression reads a field of a value that is not an object, as `payload.a.b`
                // does for `{"a": null}`. This counts as a missing field only if the payload is an
                // object or an array, so that malformed JSON still causes an error.
                Err(ExecutionError::NoSuchOverload(error))
                    if error.function() == "_._" && context.payload_has_fields() =>
                {
                    Err(EvaluationError::MissingField)
                }
                Err(ExecutionError::NoSuchOverload(error))
                    if error.function() == "_._"
                        && context.message.decoded.is_none()
                        && self.uses_variable("payload") =>
                {
                    Err(EvaluationError::Other(NO_FIELDS.into()))
                }
                Err(error) => Err(EvaluationError::Other(match &context.message.decoded {
                    Some(Err(reason)) => format!("{error}; cannot decode the payload: {reason}"),
                    Some(Ok(_)) | None => error.to_string(),
                })),
            }
        })
    }
}

/// With `block_in_place`, the other tasks of this Tokio worker continue on another thread.
#[allow(clippy::disallowed_methods, reason = "nothing else runs in the task of an integration")]
fn run_blocking_if<T>(is_slow: bool, work: impl FnOnce() -> T) -> T {
    let is_multi_threaded = || {
        Handle::try_current()
            .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
    };
    if is_slow && is_multi_threaded() { tokio::task::block_in_place(work) } else { work() }
}

/// Compiles an expression on a dedicated thread, because the parser needs a large stack.
fn compile(text: &str) -> Result<IdedExpr, String> {
    let compile = || {
        let program = ENVIRONMENT.compile(text).map_err(|error| {
            let text = error.to_string();
            format!("invalid expression: {}", text.lines().next().unwrap_or_default())
        })?;
        check(program.expression(), 0)?;
        let mut expression = program.expression().clone();
        rewrite(&mut expression, false);
        Ok(expression)
    };
    thread::scope(|scope| {
        let thread = thread::Builder::new().stack_size(COMPILER_STACK_BYTES);
        let compiler = thread.spawn_scoped(scope, compile).map_err(|error| error.to_string())?;
        compiler.join().unwrap_or_else(|_| Err("the expression cannot be compiled".into()))
    })
}

/// Enforces [`MAX_DEPTH`], and rejects unknown functions, which would otherwise fail at run time
/// for every message. Also rejects loops: with nested loops, a client could stall the broker by
/// sending a long list in its payload.
fn check(expression: &IdedExpr, depth: usize) -> Result<(), String> {
    if depth > MAX_DEPTH {
        return Err(format!("the expression is nested more than {MAX_DEPTH} levels deep"));
    }
    let check_all = |parts: &[IdedExpr]| parts.iter().try_for_each(|part| check(part, depth + 1));
    match &expression.expr {
        Expr::Unspecified | Expr::Ident(_) | Expr::Literal(_) => Ok(()),
        Expr::Comprehension(_) => {
            Err("all, exists, exists_one, filter and map are not supported".into())
        }
        Expr::Call(call) => {
            let name = call.func_name.as_str();
            // Operators have names such as `_+_`, `!_` and `@in`.
            let is_operator = name.contains(|c: char| "!%&*+-/<=>?@[|".contains(c));
            if !is_operator && !FUNCTIONS.contains(&name) {
                let known = FUNCTIONS.join(", ");
                return Err(format!("unknown function {name:?}, expected one of: {known}"));
            }
            if name == DECODE && decode::message_type(call).is_none() {
                return Err("expected a constant type, as in decode(payload.body, 'a.Type')".into());
            }
            arithmetic::check_division(call)?;
            call.target.as_deref().map_or(Ok(()), |target| check(target, depth + 1))?;
            check_all(&call.args)
        }
        Expr::Select(select) => check(&select.operand, depth + 1),
        Expr::List(list) => check_all(&list.elements),
        Expr::Map(map) => map.entries.iter().try_for_each(|entry| match &entry.expr {
            EntryExpr::MapEntry(entry) => {
                check(&entry.key, depth + 1)?;
                check(&entry.value, depth + 1)
            }
            EntryExpr::StructField(field) => check(&field.value, depth + 1),
        }),
        Expr::Struct(_) => Err("struct literals are not supported".into()),
    }
}

/// Rewrites `has(x.f)` as `type(x) == map && has(x.f)`. In CEL, `has` fails unless `x` is an
/// object, but a payload can be of any type. Also replaces `+ - * / %` with calls to a function
/// that accepts mixed numeric types (see [`arithmetic`]).
fn rewrite(expression: &mut IdedExpr, is_inside_has: bool) {
    let rewrite_part = |part: &mut IdedExpr| rewrite(part, is_inside_has);
    let id = expression.id;
    let call = |name: &str, args| IdedExpr {
        id,
        expr: Expr::Call(CallExpr { func_name: name.into(), target: None, args }),
    };
    let container = match &mut expression.expr {
        Expr::Select(select) => Some(&mut *select.operand),
        Expr::Call(call) if call.func_name == operators::INDEX => call.args.first_mut(),
        Expr::Call(call) if call.func_name == operators::IN => call.args.last_mut(),
        _ => None,
    };
    if let Some(IdedExpr { expr: Expr::Ident(name), .. }) = container
        && let Some((fields, _)) = FIELDS_OF.into_iter().find(|it| it.1 == name.as_str())
    {
        *name = fields.into();
    }
    match &mut expression.expr {
        // A nested `has` stays as it is. The rewrite copies `x`, so each level would double the
        // size of the expression.
        Expr::Select(select) if select.test && !is_inside_has => {
            rewrite(&mut select.operand, true);
            let operand_type = call("type", vec![*select.operand.clone()]);
            let map = IdedExpr { id, expr: Expr::Ident("map".into()) };
            let is_object = call(operators::EQUALS, vec![operand_type, map]);
            *expression = call(operators::LOGICAL_AND, vec![is_object, expression.clone()]);
        }
        Expr::Select(select) => rewrite_part(&mut select.operand),
        Expr::Call(call) => {
            call.args.iter_mut().chain(call.target.as_deref_mut()).for_each(rewrite_part);
            arithmetic::replace_operator(call);
        }
        Expr::List(list) => list.elements.iter_mut().for_each(rewrite_part),
        Expr::Map(map) => {
            for entry in &mut map.entries {
                if let EntryExpr::MapEntry(entry) = &mut entry.expr {
                    rewrite_part(&mut entry.key);
                    rewrite_part(&mut entry.value);
                }
            }
        }
        Expr::Unspecified
        | Expr::Ident(_)
        | Expr::Literal(_)
        | Expr::Comprehension(_)
        | Expr::Struct(_) => {}
    }
}

fn unknown_variable(name: &str, known: &[&str]) -> String {
    format!("unknown variable {name:?}, expected one of: {}", known.join(", "))
}

/// Returns `None` if the text is not a simple path such as `payload.values[0]`.
fn parse_path(text: &str, known: &[&str]) -> Option<Result<Expression, String>> {
    let is_name = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    let mut steps = Vec::new();
    for part in text.trim().split('.') {
        let (name, indexes) = part.split_at(part.find('[').unwrap_or(part.len()));
        if !is_name(name) || matches!(name, "true" | "false" | "null") {
            return None;
        }
        steps.push(name.to_owned());
        let Some(indexes) = indexes.strip_prefix('[') else { continue };
        for index in indexes.strip_suffix(']')?.split("][") {
            steps.push(index.parse::<usize>().ok()?.to_string());
        }
    }
    let variable = steps.remove(0);
    if !known.contains(&variable.as_str()) {
        return Some(Err(unknown_variable(&variable, known)));
    }
    let reads_field = variable == "payload" && !steps.is_empty();
    let variable = if reads_field { PAYLOAD_FIELDS.into() } else { variable };
    Some(Ok(Expression::Path { variable, steps }))
}

/// Numbers become floating-point numbers, as CEL specifies for JSON, unless they would lose
/// precision. Without this conversion, `payload.t / 2` would discard the remainder whenever the
/// value happens to be an integer.
fn to_cel(value: &Value) -> cel::Value {
    match value {
        Value::Null => cel::Value::Null,
        Value::Bool(value) => (*value).into(),
        Value::Number(number) => match (number.as_i64(), number.as_u64()) {
            (Some(integer), _) if integer.unsigned_abs() > MAX_EXACT_INTEGER => integer.into(),
            (None, Some(unsigned)) => unsigned.into(),
            _ => number.as_f64().unwrap_or_default().into(),
        },
        Value::String(text) => text.as_str().into(),
        Value::Array(items) => items.iter().map(to_cel).collect::<Vec<_>>().into(),
        Value::Object(fields) => {
            let fields = fields.iter().map(|(name, value)| (name.as_str(), to_cel(value)));
            fields.collect::<std::collections::HashMap<_, _>>().into()
        }
    }
}

fn from_cel(value: &cel::Value) -> Result<Value, String> {
    Ok(match value {
        cel::Value::Null => Value::Null,
        cel::Value::Bool(value) => (*value).into(),
        cel::Value::Int(value) => (*value).into(),
        cel::Value::UInt(value) => (*value).into(),
        // `to_cel` has turned integers into floating-point numbers. Write `31`, not `31.0`.
        cel::Value::Float(value)
            if value.fract() == 0.0 && value.abs() <= MAX_EXACT_INTEGER as f64 =>
        {
            (*value as i64).into()
        }
        cel::Value::Float(value) => (*value).into(),
        cel::Value::String(text) => text.as_str().into(),
        cel::Value::Bytes(bytes) => STANDARD.encode(bytes.as_slice()).into(),
        cel::Value::List(items) => items.iter().map(from_cel).collect::<Result<Value, _>>()?,
        cel::Value::Map(fields) => {
            let fields = fields.map.iter();
            fields
                .map(|(name, value)| Ok((name.to_string(), from_cel(value)?)))
                .collect::<Result<Map<_, _>, String>>()?
                .into()
        }
        _ => return Err("the result of the expression cannot be converted to JSON".into()),
    })
}

#[cfg(test)]
mod tests;
