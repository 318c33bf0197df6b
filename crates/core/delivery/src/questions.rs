//! Holds messages back while the topic service is asked whether the client may receive them.
//!
//! A source that reaches an undecided message stops, so its order is kept. It opens a *round* of
//! questions about this message and the next ones, and continues when the round has ended.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::future::join_all;
use sluice_storage::BoxFuture;
use tokio::time::{Instant, sleep};

/// A round has up to this many questions, about up to [`LOOK_AHEAD`] messages.
const ROUND_QUESTIONS: usize = 8;
const LOOK_AHEAD: usize = 256;
/// Enough for one round of each source. Older answers are forgotten, and can be asked for again.
const MAX_ANSWERS: usize = SOURCES * ROUND_QUESTIONS;
/// An answer remains if its message is dropped before its turn.
const ANSWER_LIFETIME: Duration = Duration::from_secs(10);
/// The delay after a round without an answer doubles from the first value to the second.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(8)];

/// Whether a client may receive a message.
pub enum Permission {
    Allowed,
    Denied,
    /// The future asks, and yields `None` if it gets no answer. It may be dropped without a poll.
    Undecided(BoxFuture<'static, Option<bool>>),
}

impl From<bool> for Permission {
    fn from(is_allowed: bool) -> Self {
        if is_allowed { Self::Allowed } else { Self::Denied }
    }
}

/// Where an undecided message waits.
#[derive(Clone, Copy, Debug)]
pub(super) enum Source {
    Memory,
    Queue,
    Leases,
    /// The retained messages, or the history.
    Replay,
}

const SOURCES: usize = 4;

/// The global topic of a message, and the one under which a rewritten subscription receives it.
type Topics = (Box<str>, Option<String>);

/// Allocates no memory until the first question.
#[derive(Default)]
pub(super) struct Questions(Option<Box<State>>);

#[derive(Default)]
struct State {
    is_waiting: [bool; SOURCES],
    /// At most one for each source.
    unstarted: Vec<Round>,
    /// The service's cache may be turned off, so the waiting messages get their answers from here.
    answers: VecDeque<Answer>,
    retry_delay: Duration,
}

struct Answer {
    topics: Topics,
    is_allowed: bool,
    /// How many more messages it applies to.
    messages: usize,
    expires: Instant,
}

pub(super) struct Round {
    source: Source,
    /// Each with the number of its messages.
    questions: Vec<(Topics, usize, BoxFuture<'static, Option<bool>>)>,
    retry_delay: Duration,
}

pub(super) struct Answers {
    source: Source,
    answers: Vec<Answer>,
    retry_delay: Duration,
}

impl Round {
    /// `messages` begins with the one at which the source has stopped.
    pub(super) fn new<'a>(
        source: Source,
        messages: impl Iterator<Item = (&'a str, Option<String>)>,
        permission: impl Fn(&str, Option<&str>) -> Permission,
    ) -> Self {
        let mut questions: Vec<(Topics, usize, _)> = Vec::new();
        for (topic, client_topic) in messages.take(LOOK_AHEAD) {
            let is_same = |topics: &Topics| *topics.0 == *topic && topics.1 == client_topic;
            if let Some(known) = questions.iter_mut().find(|question| is_same(&question.0)) {
                known.1 += 1;
            } else if questions.len() == ROUND_QUESTIONS {
                break;
            } else if let Permission::Undecided(ask) = permission(topic, client_topic.as_deref()) {
                questions.push(((topic.into(), client_topic), 1, ask));
            }
        }
        Self { source, questions, retry_delay: Duration::ZERO }
    }

    /// If the first message gets no answer, this waits until it is time to ask again.
    pub(super) async fn ask(self) -> Answers {
        let Self { source, mut questions, mut retry_delay } = self;
        let asked: Vec<_> = questions.iter_mut().map(|question| &mut question.2).collect();
        let decisions = join_all(asked).await;
        let expires = Instant::now() + ANSWER_LIFETIME;
        if decisions.first() == Some(&None) {
            retry_delay = (2 * retry_delay).clamp(RETRY_DELAYS[0], RETRY_DELAYS[1]);
            sleep(retry_delay).await;
            return Answers { source, answers: Vec::new(), retry_delay };
        }
        let answers = questions.into_iter().zip(decisions).filter_map(|(question, decision)| {
            let (topics, messages, _) = question;
            Some(Answer { topics, is_allowed: decision?, messages, expires })
        });
        Answers { source, answers: answers.collect(), retry_delay: Duration::ZERO }
    }
}

impl Questions {
    /// Whether the source has to wait for the end of a round.
    #[inline]
    pub(super) fn hold(&self, source: Source) -> bool {
        self.0.as_ref().is_some_and(|state| state.is_waiting[source as usize])
    }

    /// The writer task starts the round, because the caller may be outside the runtime.
    pub(super) fn open(&mut self, round: Round) {
        let state = self.0.get_or_insert_default();
        if !std::mem::replace(&mut state.is_waiting[round.source as usize], true) {
            state.unstarted.push(Round { retry_delay: state.retry_delay, ..round });
        }
    }

    #[inline]
    pub(super) fn has_unstarted(&self) -> bool {
        self.0.as_ref().is_some_and(|state| !state.unstarted.is_empty())
    }

    pub(super) fn take_unstarted(&mut self) -> Option<Round> {
        self.0.as_mut()?.unstarted.pop()
    }

    pub(super) fn end_round(&mut self, Answers { source, answers, retry_delay }: Answers) {
        let Some(state) = &mut self.0 else { return };
        (state.is_waiting[source as usize], state.retry_delay) = (false, retry_delay);
        answers.into_iter().for_each(|answer| state.answers.push_front(answer));
        state.answers.truncate(MAX_ANSWERS);
    }

    /// Uses up the answer for one message.
    pub(super) fn take_answer(&mut self, topic: &str, client_topic: Option<&str>) -> Option<bool> {
        let (answers, now) = (&mut self.0.as_mut()?.answers, Instant::now());
        answers.retain(|answer| answer.messages > 0 && now < answer.expires);
        let is_same = |topics: &Topics| *topics.0 == *topic && topics.1.as_deref() == client_topic;
        let answer = answers.iter_mut().find(|answer| is_same(&answer.topics))?;
        answer.messages -= 1;
        Some(answer.is_allowed)
    }
}
