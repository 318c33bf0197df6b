//! Translates an explanation into the names of a view. It was derived only from that view's rows.

use sluice_mqtt::TopicFilter;

use super::answer::{Cause, Explanation, Outcome};
use crate::view::View;

pub(super) fn translate(view: &View, explanation: &mut Explanation) {
    let translate = |filter: &mut TopicFilter| *filter = view.shown_filter(filter);
    for recipient in &mut explanation.recipients {
        recipient.client_id = view.shown_client(&recipient.client_id);
        translate(&mut recipient.filter);
        if let Outcome::GivenTo(member) = &mut recipient.outcome {
            *member = view.shown_client(member);
        }
    }
    let Some(absence) = &mut explanation.absence else { return };
    if let Some(change) = &mut absence.subscribed_later {
        translate(&mut change.filter);
    }
    match &mut absence.cause {
        Cause::Ended(change, _) | Cause::Denied { subscribe: change, .. } => {
            translate(&mut change.filter)
        }
        Cause::Replay(filter) | Cause::NearMiss(filter, _) => translate(filter),
        Cause::Rewritten { requested, stored } => {
            [requested, stored].into_iter().for_each(translate)
        }
        Cause::Retained
        | Cause::Imported
        | Cause::RuleChange(_)
        | Cause::OutsideTenant
        | Cause::NoMatch
        | Cause::NoSession
        | Cause::Unknown(_) => {}
    }
}
