//! Arithmetic operators that accept operands of different numeric types.
//!
//! CEL cannot add an integer to a floating-point number, and it treats the numbers in JSON as
//! floating-point numbers. So `payload.t + 32` would fail for every message. The interpreter's
//! operators cannot be extended, so expressions call a function instead.

use cel::common::ast::{CallExpr, Expr, LiteralValue, operators};
use cel::common::types::DYN_TYPE;
use cel::common::value::CowVal;
use cel::{Env, ExecutionError, IdedExpr, Value};

/// The function takes two operands and the name of an operator.
const FUNCTION: &str = "arithmetic";

const OPERATORS: [&str; 5] = [
    operators::ADD,
    operators::SUBSTRACT,
    operators::MULTIPLY,
    operators::DIVIDE,
    operators::MODULO,
];

/// Declares the function that [`replace_operator`] inserts.
pub(crate) fn declare(environment: &mut Env) {
    let parameters = vec![DYN_TYPE, DYN_TYPE, DYN_TYPE];
    environment.add_overload(FUNCTION, FUNCTION, parameters, evaluate).expect("the name is unused");
}

/// If `call` applies an arithmetic operator, makes it call the function instead.
pub(crate) fn replace_operator(call: &mut CallExpr) {
    if OPERATORS.contains(&call.func_name.as_str()) {
        let operator = std::mem::replace(&mut call.func_name, FUNCTION.into());
        let expr = Expr::Literal(LiteralValue::String(operator.into()));
        call.args.push(IdedExpr { id: 0, expr });
    }
}

/// Rejects fractions such as `9 / 5`, which would silently evaluate to 1.
pub(crate) fn check_division(call: &CallExpr) -> Result<(), String> {
    if call.func_name == operators::DIVIDE
        && let [left, right] = call.args.as_slice()
        && let Expr::Literal(LiteralValue::Int(left)) = &left.expr
        && let Expr::Literal(LiteralValue::Int(right)) = &right.expr
        && let (left, right) = (*left.inner(), *right.inner())
        && left.checked_rem(right).is_some_and(|remainder| remainder != 0)
    {
        return Err(format!("{left} / {right} discards the remainder; write {left}.0 / {right}"));
    }
    Ok(())
}

fn evaluate<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>, ExecutionError> {
    let argument = |index: usize| Value::try_from(arguments[index].as_ref());
    let (left, right) = to_common_type(argument(0)?, argument(1)?);
    let operator: &str = arguments[2].as_ref().try_into().unwrap_or_default();
    let result = match (operator, left, right) {
        (operators::ADD, Value::Bytes(left), Value::Bytes(right)) => {
            Ok([left.as_slice(), right.as_slice()].concat().into())
        }
        (operators::ADD, left, right) => left + right,
        (operators::SUBSTRACT, left, right) => left - right,
        (operators::MULTIPLY, left, right) => left * right,
        (operators::DIVIDE, left, right) => left / right,
        (operators::MODULO, Value::Float(left), Value::Float(right)) => Ok((left % right).into()),
        (operators::MODULO, left, right) => left % right,
        _ => Err(ExecutionError::function_error(FUNCTION, "unknown operator")),
    };
    Ok(CowVal::Owned(result?.try_into()?))
}

/// If one operand is a floating-point number and the other an integer, converts the integer. If one
/// is a signed and the other an unsigned integer, converts both to `i64` if they fit, or else to
/// `u64` if they fit.
fn to_common_type(left: Value, right: Value) -> (Value, Value) {
    let has_float = matches!(left, Value::Float(_)) || matches!(right, Value::Float(_));
    let has_signed = matches!(left, Value::Int(_)) || matches!(right, Value::Int(_));
    let needs_unsigned = [&left, &right]
        .into_iter()
        .any(|value| matches!(value, Value::UInt(integer) if i64::try_from(*integer).is_err()));
    let convert = |value| match value {
        Value::Int(integer) if has_float => Value::Float(integer as f64),
        Value::UInt(integer) if has_float => Value::Float(integer as f64),
        Value::Int(integer @ 0..) if needs_unsigned => Value::UInt(integer as u64),
        Value::UInt(integer) if has_signed && !needs_unsigned => Value::Int(integer as i64),
        other => other,
    };
    (convert(left), convert(right))
}
