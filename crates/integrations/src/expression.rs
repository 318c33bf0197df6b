//! Expressions in the Common Expression Language (CEL), such as `payload.temperature > 30`.

use std::cell::OnceCell;
use std::sync::{Arc, LazyLock};
use std::thread;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use cel::common::ast::{CallExpr, EntryExpr, Expr, operators};
use cel::{Context, Env, ExecutionError, IdedExpr};
use serde_json::{Map, Value};
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::{Message, arithmetic, json, time};

const MAX_EXPRESSION_BYTES: usize = 1000;

/// Stack size of the compiler thread. Only the pages that it touches consume memory.
const COMPILER_STACK_BYTES: usize = 64 << 20;

/// Maximum nesting depth. Each level uses stack space during evaluation.
const MAX_DEPTH: usize = 40;

/// For payloads above this size, parsing and evaluation run in `block_in_place`, so that they do
/// not delay session tasks.
const LARGE_PAYLOAD_BYTES: usize = 16 * 1024;

/// An `f64` represents all integers up to this one exactly.
const MAX_EXACT_INTEGER: u64 = 1 << 53;

/// The CEL standard library, and the function that replaces `+ - * / %` (see [`arithmetic`]).
static ENVIRONMENT: LazyLock<Arc<Env>> = LazyLock::new(|| {
    let mut environment = Env::stdlib().with_optional_support(false);
    arithmetic::declare(&mut environment);
    Arc::new(environment)
});

/// The functions allowed in addition to operators and the `has` macro. `matches` is excluded,
/// because it would recompile its pattern for every message.
const FUNCTIONS: [&str; 11] = [
    "bool",
    "bytes",
    "contains",
    "double",
    "endsWith",
    "int",
    "size",
    "startsWith",
    "string",
    "type",
    "uint",
];

/// The names that the result of `type(...)` can be compared with. CEL parses them as variables.
const TYPE_NAMES: [&str; 9] =
    ["bool", "bytes", "double", "int", "list", "map", "null_type", "string", "uint"];
/// The variables available in expressions.
pub(crate) const VARIABLES: [&str; 13] = [
    "topic",
    "levels",
    "payload",
    "clientId",
    "qos",
    "retain",
    "ts",
    "time",
    "id",
    "props",
    "contentType",
    "responseTopic",
    "correlationData",
];

/// Provides the variables of one message. The payload is parsed on first use, and all expressions
/// share the result.
pub(crate) struct ExpressionContext<'a> {
    pub(crate) message: &'a Message,
    payload: OnceCell<Value>,
    cel_payload: OnceCell<cel::Value>,
}

impl<'a> ExpressionContext<'a> {
    pub(crate) fn new(message: &'a Message) -> Self {
        Self { message, payload: OnceCell::new(), cel_payload: OnceCell::new() }
    }

    /// The payload as JSON if it is valid JSON, else as text if it is valid UTF-8, else in base64.
    pub(crate) fn payload(&self) -> &Value {
        self.payload.get_or_init(|| {
            let payload = &self.message.payload;
            let as_string = || match str::from_utf8(payload) {
                Ok(text) => text.into(),
                Err(_) => STANDARD.encode(payload).into(),
            };
            self.run_blocking_if_large(|| json::parse(payload).unwrap_or_else(|_| as_string()))
        })
    }

    fn payload_has_fields(&self) -> bool {
        matches!(self.payload(), Value::Object(_) | Value::Array(_))
    }

    fn cel_variable(&self, name: &str) -> cel::Value {
        match name {
            "payload" => self.cel_payload.get_or_init(|| to_cel(self.payload())).clone(),
            other => to_cel(&self.variable(other)),
        }
    }

    /// Runs `work`. If the payload is large, uses `block_in_place`, so that the other tasks of this
    /// Tokio worker continue on another thread.
    #[allow(clippy::disallowed_methods, reason = "nothing else runs in the task of an integration")]
    fn run_blocking_if_large<T>(&self, work: impl FnOnce() -> T) -> T {
        let is_multi_threaded = || {
            Handle::try_current()
                .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
        };
        match self.message.payload.len() > LARGE_PAYLOAD_BYTES && is_multi_threaded() {
            true => tokio::task::block_in_place(work),
            false => work(),
        }
    }

    fn variable(&self, name: &str) -> Value {
        let message = self.message;
        match name {
            "payload" => self.payload().clone(),
            "topic" => message.topic.as_str().into(),
            "levels" => message.topic.split('/').collect(),
            "clientId" => (*message.client_id).into(),
            "qos" => message.qos.into(),
            "retain" => message.retain.into(),
            "ts" => message.received_ms.into(),
            "time" => time::rfc3339(message.received_ms).into(),
            "id" => message.id.to_string().into(),
            "props" => message.user_properties.iter().cloned().collect(),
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
        if text.len() > MAX_EXPRESSION_BYTES {
            return Err(format!("the expression is longer than {MAX_EXPRESSION_BYTES} bytes"));
        }
        if let Some(path) = parse_path(text) {
            return path;
        }
        let program = compile(text)?;
        let used = program.references();
        let is_known = |name: &&str| VARIABLES.contains(name) || TYPE_NAMES.contains(name);
        if let Some(unknown) = used.variables().into_iter().find(|name| !is_known(name)) {
            return Err(unknown_variable(unknown));
        }
        let variables = VARIABLES.into_iter().filter(|name| used.has_variable(name)).collect();
        Ok(Expression::Program { program, variables })
    }

    pub(crate) fn uses_variable(&self, name: &str) -> bool {
        match self {
            Expression::Path { variable, .. } => variable == name,
            Expression::Program { variables, .. } => variables.contains(&name),
        }
    }

    /// Evaluates the expression. Returns `null` if it refers to a missing field.
    pub(crate) fn value(&self, context: &ExpressionContext<'_>) -> Result<Value, String> {
        match self.evaluate(context) {
            Ok(value) => Ok(value),
            Err(EvaluationError::MissingField) => Ok(Value::Null),
            Err(EvaluationError::Other(reason)) => Err(reason),
        }
    }

    /// Returns whether the message satisfies this condition. A condition is false if it evaluates
    /// to `null`, for example because it needs a field that is missing.
    pub(crate) fn is_true(&self, context: &ExpressionContext<'_>) -> Result<bool, String> {
        if let Expression::Path { variable, steps } = self
            && variable == "payload"
            && !steps.is_empty()
            && !context.payload_has_fields()
        {
            return Err("the payload is not a JSON object or array".into());
        }
        match self.value(context)? {
            Value::Bool(value) => Ok(value),
            Value::Null => Ok(false),
            other => Err(format!("the condition evaluates to {other}, expected true or false")),
        }
    }

    fn evaluate(&self, context: &ExpressionContext<'_>) -> Result<Value, EvaluationError> {
        let (program, variables) = match self {
            Expression::Path { variable, steps } => return resolve_path(context, variable, steps),
            Expression::Program { program, variables } => (program, variables),
        };
        context.run_blocking_if_large(|| {
            let mut cel_context = Context::with_env(Arc::clone(&ENVIRONMENT));
            for variable in variables {
                cel_context.add_variable_from_value(*variable, context.cel_variable(variable));
            }
            match cel_context.resolve(program) {
                Ok(value) => from_cel(&value).map_err(EvaluationError::Other),
                Err(ExecutionError::NoSuchKey(_)) => Err(EvaluationError::MissingField),
                // The expression reads a field of a value that is not an object, as `payload.a.b`
                // does for `{"a": null}`. This counts as a missing field only if the payload is an
                // object or an array, so that malformed JSON still causes an error.
                Err(ExecutionError::NoSuchOverload(error))
                    if error.function() == "_._" && context.payload_has_fields() =>
                {
                    Err(EvaluationError::MissingField)
                }
                Err(error) => Err(EvaluationError::Other(error.to_string())),
            }
        })
    }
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

fn unknown_variable(name: &str) -> String {
    format!("unknown variable {name:?}, expected one of: {}", VARIABLES.join(", "))
}

/// Returns `None` if the text is not a simple path such as `payload.values[0]`.
fn parse_path(text: &str) -> Option<Result<Expression, String>> {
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
    if !VARIABLES.contains(&variable.as_str()) {
        return Some(Err(unknown_variable(&variable)));
    }
    Some(Ok(Expression::Path { variable, steps }))
}

fn resolve_path(
    context: &ExpressionContext<'_>,
    variable: &str,
    steps: &[String],
) -> Result<Value, EvaluationError> {
    let owned;
    let mut value = if variable == "payload" {
        context.payload()
    } else {
        owned = context.variable(variable);
        if steps.is_empty() {
            return Ok(owned);
        }
        &owned
    };
    for step in steps {
        let next = match value {
            Value::Array(items) => step.parse::<usize>().ok().and_then(|index| items.get(index)),
            other => other.get(step),
        };
        value = next.ok_or(EvaluationError::MissingField)?;
    }
    Ok(value.clone())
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
mod tests {
    use super::*;

    fn parse_error(text: &str) -> String {
        Expression::parse(text).expect_err("the expression must be rejected")
    }

    /// Test threads have the same stack size as the threads of the broker.
    #[test]
    fn nested_expressions_do_not_overflow_the_stack() {
        let nested = |open: &str, count: usize, close: &str| {
            format!("{}1{}", open.repeat(count), close.repeat(count))
        };
        // The counts keep each text below the length limit, so that it reaches the parser.
        for text in [
            nested("[", 490, "]"),
            nested("(", 490, ")"),
            nested("-(", 330, ")"),
            nested("{1:", 240, "}"),
            format!("1{}", "+1".repeat(490)),
            format!("true{}", "?true:true".repeat(90)),
            format!("topic{}", ".a[0]".repeat(150)) + " == 1",
        ] {
            parse_error(&text);
        }
        let message = Message::default();
        let deepest = nested("[", MAX_DEPTH, "]");
        let value = Expression::parse(&deepest)
            .expect("it is allowed")
            .value(&ExpressionContext::new(&message));
        assert!(value.expect("it can be evaluated").is_array());
        let sum = format!("1{}", "+1".repeat(MAX_DEPTH));
        let value = Expression::parse(&sum)
            .expect("it is allowed")
            .value(&ExpressionContext::new(&message));
        assert_eq!(value, Ok((MAX_DEPTH + 1).into()));
    }

    /// `serde_json` treats the key `$serde_json::private::RawValue` specially: it parses the key's
    /// string value as JSON, with a new depth limit. If payloads were parsed that way, nested
    /// strings could overflow the stack.
    #[test]
    fn no_key_of_a_payload_is_special() {
        let parse = |text: String| {
            let message = Message { payload: text.into(), ..Message::default() };
            ExpressionContext::new(&message).payload().clone()
        };
        let object = serde_json::json!({ "$serde_json::private::RawValue": "[1]" });
        let list = serde_json::json!([object, null, true, -1, u64::MAX, 1.5, "a\n", {}]);
        for value in [object, list] {
            assert_eq!(parse(value.to_string()), value);
            assert_eq!(parse(value.to_string().replace('$', r"\u0024")), value);
        }
        for invalid in ["1 2".to_owned(), "[".repeat(200) + &"]".repeat(200)] {
            assert_eq!(parse(invalid.clone()), Value::String(invalid));
        }
    }

    #[test]
    fn loops_and_unknown_functions_are_rejected() {
        assert!(parse_error("payload.exists(a, a == 1.0)").contains("not supported"));
        assert!(parse_error("payload.map(topic, topic)").contains("not supported"));
        for name in
            ["matches('a')", "optional.of(1)", "foo(1)", "starts_with('a')", "timestamp('x')"]
        {
            let text = format!("topic.{name}");
            assert!(parse_error(&text).contains("unknown function"), "{text}");
        }
        let message = Message::default();
        let is_true = |text: &str| {
            let expression = Expression::parse(text).expect("it is valid");
            expression.is_true(&ExpressionContext::new(&message)).expect("it can be evaluated")
        };
        for text in [
            "bool('true') && int('1') == 1 && uint('1') == 1u && double('1') == 1.0",
            "string(1) == '1' && bytes('a').size() == 1",
            "'abc'.contains('b') && 'abc'.startsWith('a') && 'abc'.endsWith('c')",
            "'a' in ['a'] && !has({'a': 1}.b)",
            "type(topic) == string && type([]) == list && type({}) != null_type",
        ] {
            assert!(is_true(text), "{text}");
        }
    }

    #[test]
    fn a_value_that_is_not_an_object_has_no_fields() {
        for payload in ["21.5", "online", "[1]", "null", "{}"] {
            let message = Message { payload: payload.into(), ..Message::default() };
            for (text, expected) in [
                ("has(payload.t)", Value::from(false)),
                ("!has(payload.t)", true.into()),
                ("[has(payload.t) ? payload.t : 0.0][0]", 0.into()),
                ("has(payload.t) && payload.t > 1.0", false.into()),
            ] {
                let expression = Expression::parse(text).expect("it is valid");
                let value = expression.value(&ExpressionContext::new(&message));
                assert_eq!(value, Ok(expected), "{text} for {payload}");
            }
        }
    }

    #[test]
    fn the_fields_of_a_null_field_are_missing() {
        let message = Message { payload: r#"{"gps": null}"#.into(), ..Message::default() };
        let condition = Expression::parse("payload.gps.latitude > 1").expect("it is valid");
        assert_eq!(condition.is_true(&ExpressionContext::new(&message)), Ok(false));
    }

    /// If the condition evaluated to false instead of failing, the integration would skip the
    /// message and leave no dead letter to inspect.
    #[test]
    fn a_condition_on_a_field_of_truncated_json_fails() {
        let message = Message { payload: r#"{"t": 2"#.into(), ..Message::default() };
        for text in ["payload.t > 1.0", "payload.alarm"] {
            let condition = Expression::parse(text).expect("it is valid");
            assert!(condition.is_true(&ExpressionContext::new(&message)).is_err(), "{text}");
        }
    }

    #[test]
    fn arithmetic_can_mix_integers_and_floating_point_numbers() {
        let payload = r#"{"t": 21.5, "count": 7, "ns": 1800000000000000001,
            "serial": 18446744073709551615}"#;
        let message = Message { payload: payload.into(), ..Message::default() };
        let value = |text: &str| {
            Expression::parse(text).expect("it is valid").value(&ExpressionContext::new(&message))
        };
        for (text, expected) in [
            ("payload.t * 9 / 5 + 32", Value::from(70.7)),
            ("10 - payload.count / 2", 6.5.into()),
            ("payload.count % 2 == 1", true.into()),
            ("qos + size('ab') + 1u", 3.into()),
            ("int(payload.count) / 2", 3.into()),
            ("payload.ns + 1", 1_800_000_000_000_000_002_i64.into()),
            ("payload.serial % 10", 5.into()),
            ("1u - 3", (-2).into()),
            ("has([payload][int(payload.count - 7)].t)", true.into()),
            ("payload.missing + 1", Value::Null),
            ("'a' + string(b'b' + b'c') + (['d'] + ['e'])[1]", "abce".into()),
        ] {
            assert_eq!(value(text), Ok(expected), "{text}");
        }
        assert!(value("'1' + 1").is_err());
        assert!(parse_error("payload.t * (9 / 5) + 32").contains("9.0 / 5"));
    }

    #[test]
    fn large_integers_stay_exact() {
        let expression = Expression::parse("[payload]").expect("it is valid");
        for number in [Value::from(i64::MIN), i64::MAX.into(), u64::MAX.into()] {
            let message = Message { payload: number.to_string().into(), ..Message::default() };
            assert_eq!(
                expression.value(&ExpressionContext::new(&message)),
                Ok(Value::Array(vec![number]))
            );
        }
    }
}
