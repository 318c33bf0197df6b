//! The fields of a decoded payload that an expression reads.

use cel::IdedExpr;
use cel::common::ast::{EntryExpr, Expr, LiteralValue, operators};

use super::decode::{self, DECODE};

/// Field names, map keys and indexes, from the payload on. `None` is a computed step.
pub type FieldPath = Vec<Option<String>>;

/// Gets the path of a step that has a name, and may return a new name for it.
type Visitor<'a> = &'a mut dyn FnMut(&FieldPath) -> Option<String>;

/// Visits each named step from one of the variables `roots`. Returns the paths of the values that
/// the expression can evaluate to. The root [`DECODE`] stands for the results of that function, whose
/// paths begin with their type.
pub(super) fn visit(
    expression: &mut IdedExpr,
    roots: &[&str],
    visitor: Visitor<'_>,
) -> Vec<FieldPath> {
    let mut visit_part = |part: &mut IdedExpr| visit(part, roots, visitor);
    match &mut expression.expr {
        Expr::Ident(name) if roots.contains(&name.as_str()) => return vec![Vec::new()],
        Expr::Select(select) => {
            let mut paths = visit_part(&mut select.operand);
            if let Some(new) = step(&mut paths, Some(&select.field), visitor) {
                select.field = new;
            }
            return paths;
        }
        Expr::Call(call) => {
            let parts = call.args.iter_mut().chain(call.target.as_deref_mut());
            let mut found = Vec::from_iter(parts.map(visit_part));
            if let Some(name) = decode::message_type(call).filter(|_| roots.contains(&DECODE)) {
                let mut paths = vec![Vec::new()];
                step(&mut paths, Some(name), visitor);
                return paths;
            }
            let (container, key) = match (call.func_name.as_str(), found.len()) {
                (operators::CONDITIONAL, 3) => return found[1..].concat(),
                (operators::INDEX, 2) => (0, 1),
                (operators::IN, 2) => (1, 0),
                _ => return Vec::new(),
            };
            let (mut paths, key) = (found.swap_remove(container), &mut call.args[key].expr);
            let name = if let Expr::Literal(LiteralValue::String(name)) = &*key {
                Some(name.inner())
            } else {
                None
            };
            if let Some(new) = step(&mut paths, name, visitor) {
                *key = Expr::Literal(LiteralValue::String(new.into()));
            }
            return paths;
        }
        Expr::List(list) => list.elements.iter_mut().for_each(|part| drop(visit_part(part))),
        Expr::Map(map) => {
            for entry in &mut map.entries {
                if let EntryExpr::MapEntry(entry) = &mut entry.expr {
                    visit_part(&mut entry.key);
                    visit_part(&mut entry.value);
                }
            }
        }
        Expr::Unspecified
        | Expr::Ident(_)
        | Expr::Literal(_)
        | Expr::Comprehension(_)
        | Expr::Struct(_) => {}
    }
    Vec::new()
}

/// Adds a step to the paths, and returns its new name.
fn step(paths: &mut [FieldPath], name: Option<&str>, visitor: Visitor<'_>) -> Option<String> {
    let mut new = None;
    for path in paths {
        path.push(name.map(str::to_owned));
        new = new.or(name.and_then(|_| visitor(path)));
    }
    new
}
