//! Decodes messages in rounds of limited size, off the network threads.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_mqtt::is_integration_topic;
use sluice_storage::{MessageRef, MessageView, QueuedMessage, StorageError};
use sluice_telemetry::task::catch_sync_panic;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::births::{Births, Question, QueuedBirths, Subject};
use crate::cache::Cache;
use crate::decoded::Decoded;
use crate::example;
use crate::fields::FieldNames;
use crate::protobuf::Integers;
use crate::schemas::{Binding, Schemas};
use crate::sparkplug::{Definitions, Topic};

/// A round ends with the message that reaches one of these limits.
const ROUND_MESSAGES: usize = 1000;
const ROUND_JSON_BYTES: usize = 1 << 20;
const ROUND_TIME: Duration = Duration::from_millis(100);
/// How long an administrator waits for births. The next request continues the search for them.
const PATIENCE: Duration = Duration::from_secs(10);

const INTERNAL_ERROR: &str = "internal error; see the broker's log";

/// The rounds that a node runs at once. Further ones wait for their turn.
static ROUNDS: Semaphore = Semaphore::const_new(2);

enum Format {
    Sparkplug,
    Protobuf(Arc<Binding>),
}

#[derive(Clone, Copy)]
enum Reader {
    Administrator,
    /// Also needs [`Decoded::numeric_json`].
    Integration,
}

/// In all results, `None` stands for a message whose topic has no schema.
pub struct Payloads {
    schemas: Arc<Schemas>,
    births: Births,
    /// By the address of the birth's payload, which stays in use as long as the entry has the birth.
    definitions: Mutex<Cache<usize, (Arc<Definitions>, MessageRef)>>,
}

impl Payloads {
    pub fn new(schemas: Arc<Schemas>, births: Births) -> Arc<Self> {
        Arc::new(Self { schemas, births, definitions: Mutex::new(Cache::new()) })
    }

    pub fn schemas(&self) -> &Schemas {
        &self.schemas
    }

    pub fn has_schema(&self, message: &MessageView<'_>) -> bool {
        self.format(message).is_some()
    }

    /// Decodes bytes that no binding describes, into JSON with [`Integers::Numbers`]. Sparkplug B
    /// has no birth here. Blocks.
    pub fn decode_as(&self, message_type: &str, bytes: &[u8]) -> Result<String, String> {
        let decode = || {
            if message_type == Decoded::SPARKPLUG {
                return Decoded::sparkplug(bytes, None, Integers::Numbers).json;
            }
            let (schema, name) = self.schemas.with_type(message_type)?;
            Decoded::protobuf(bytes, &schema, name, Integers::Numbers).json
        };
        catch_sync_panic("payload decoder", decode).unwrap_or_else(|| Err(INTERNAL_ERROR.into()))
    }

    /// The fields of a type for [`Self::decode_as`]. `None` for Sparkplug B. Blocks.
    pub fn fields_of(&self, message_type: &str) -> Result<Option<FieldNames>, String> {
        if message_type == Decoded::SPARKPLUG {
            return Ok(None);
        }
        let (schema, name) = self.schemas.with_type(message_type)?;
        Ok(Some(FieldNames(schema.message_type(name)?)))
    }

    /// The result for a message that the caller cannot pass in full.
    pub fn refuse(&self, message: &MessageView<'_>, reason: &str) -> Option<Decoded> {
        Some(match self.format(message)? {
            Format::Sparkplug => Decoded::failed(Decoded::SPARKPLUG, reason),
            Format::Protobuf(binding) => Decoded::failed(&binding.message_type, reason),
        })
    }

    /// Decodes the first messages, and at least one. Call it again for the rest.
    pub async fn decode_some<T>(self: &Arc<Self>, messages: &[T]) -> Vec<Option<Decoded>>
    where
        for<'a> Subject: From<&'a T>,
    {
        self.decode_for(Reader::Administrator, prepare(messages.iter().map(Subject::from))).await
    }

    /// Like [`Self::decode_some`], for messages that an integration sends out of turn.
    pub async fn decode_to_send(self: &Arc<Self>, messages: &[MessageRef]) -> Vec<Option<Decoded>> {
        self.decode_for(Reader::Integration, prepare(messages.iter().map(Subject::from))).await
    }

    /// What an integration would get for the message that `json` describes.
    pub async fn decode_example(&self, topic: &str, json: serde_json::Value) -> Option<Decoded> {
        let (format, schemas) = (self.format_of_topic(topic)?, Arc::clone(&self.schemas));
        let decode = move |integers| match &format {
            Format::Sparkplug => example::sparkplug(json.clone(), integers)
                .unwrap_or_else(|error| Decoded::failed(Decoded::SPARKPLUG, error)),
            Format::Protobuf(binding) => {
                example::protobuf(json.clone(), &schemas, binding, integers)
                    .unwrap_or_else(|error| Decoded::failed(&binding.message_type, error))
            }
        };
        let _permit = ROUNDS.acquire().await;
        tokio::task::spawn_blocking(|| Decoded::in_both_forms(decode)).await.ok()
    }

    async fn decode_for(
        self: &Arc<Self>,
        reader: Reader,
        (subjects, mut questions): (Vec<Subject>, Vec<Question>),
    ) -> Vec<Option<Decoded>> {
        let found = timeout(PATIENCE, self.births.find(&mut questions)).await;
        // Without its birth, a message shows aliases, and says so.
        let end = found.ok().and_then(Result::ok).flatten();
        self.round(subjects, questions, end, reader).await
    }

    pub async fn decode(self: &Arc<Self>, message: &MessageRef) -> Option<Decoded> {
        self.decode_some(std::slice::from_ref(message)).await.pop()?
    }

    pub async fn decode_live(self: &Arc<Self>, message: &MessageRef) -> Option<Decoded> {
        let (subjects, mut questions) = prepare(std::iter::once(message.into()));
        drop(timeout(PATIENCE, self.births.find_live(&mut questions)).await);
        self.round(subjects, questions, None, Reader::Administrator).await.pop()?
    }

    /// Like [`Self::decode_some`], for the next page of an integration. What that sends is final,
    /// so this waits for the births, and fails if storage does.
    pub async fn decode_queued(
        self: &Arc<Self>,
        page: &[QueuedMessage],
        queued: &mut QueuedBirths,
    ) -> Result<Vec<Option<Decoded>>, StorageError> {
        let (subjects, mut questions) = prepare(page.iter().map(|it| Subject::from(&it.message)));
        let end = self.births.find(&mut questions).await?;
        queued.find(page, &mut questions).await?;
        let decoded = self.round(subjects, questions, end, Reader::Integration).await;
        queued.follow(&page[..decoded.len()]);
        Ok(decoded)
    }

    /// For a message from this node's retained table, whose certificates are at least as new. It
    /// does not read the history. Blocks.
    pub fn decode_retained(&self, message: &MessageRef) -> Option<Decoded> {
        let mut question = Question::new((0, &message.into()));
        question.iter_mut().for_each(|question| self.births.ask_own_certificate(question));
        self.decode_with(message, question.and_then(|question| question.birth), Reader::Integration)
    }

    async fn round(
        self: &Arc<Self>,
        mut subjects: Vec<Subject>,
        questions: Vec<Question>,
        end: Option<usize>,
        reader: Reader,
    ) -> Vec<Option<Decoded>> {
        subjects.truncate(end.unwrap_or(usize::MAX));
        if !subjects.iter().any(|subject| self.has_schema(&subject.message.view())) {
            return vec![None; subjects.len()];
        }
        let (this, permit) = (Arc::clone(self), ROUNDS.acquire().await);
        let round = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let mut questions = questions.into_iter().peekable();
            let (mut all, mut bytes, start) = (Vec::new(), 0, Instant::now());
            for (index, subject) in subjects.iter().enumerate() {
                let birth = questions.next_if(|it| it.index == index).and_then(|it| it.birth);
                let decoded = this.decode_with(&subject.message, birth, reader);
                bytes += decoded.as_ref().map_or(0, Decoded::bytes);
                all.push(decoded);
                if bytes >= ROUND_JSON_BYTES || start.elapsed() >= ROUND_TIME {
                    break;
                }
            }
            all
        });
        round.await.expect("the panics of decoders are caught")
    }

    fn decode_with(
        &self,
        message: &MessageRef,
        birth: Option<MessageRef>,
        reader: Reader,
    ) -> Option<Decoded> {
        let view = message.view();
        let format = self.format(&view)?;
        let decode = |integers| match &format {
            Format::Sparkplug => {
                let birth = birth.clone().map(|it| self.definitions(it));
                Decoded::sparkplug(view.payload, birth.as_deref(), integers)
            }
            Format::Protobuf(binding) => match self.schemas.get(&binding.schema) {
                Ok(schema) => {
                    Decoded::protobuf(view.payload, &schema, &binding.message_type, integers)
                }
                Err(error) => Decoded::failed(&binding.message_type, error),
            },
        };
        let decoded = catch_sync_panic("payload decoder", || match reader {
            Reader::Administrator => decode(Integers::Strings),
            Reader::Integration => Decoded::in_both_forms(decode),
        });
        decoded.or_else(|| self.refuse(&view, INTERNAL_ERROR))
    }

    fn definitions(&self, birth: MessageRef) -> Arc<Definitions> {
        let payload = birth.view().payload;
        let key = payload.as_ptr().addr();
        if let Some((definitions, _)) = self.definitions.lock().get(&key) {
            return definitions;
        }
        let (definitions, bytes) = Definitions::of_birth(payload);
        let (definitions, bytes) = (Arc::new(definitions), bytes + birth.batch().memory());
        self.definitions.lock().insert(key, (Arc::clone(&definitions), birth), bytes);
        definitions
    }

    fn format(&self, message: &MessageView<'_>) -> Option<Format> {
        let is_deletion = message.retain && message.payload.is_empty();
        if is_deletion { None } else { self.format_of_topic(message.topic) }
    }

    fn format_of_topic(&self, topic: &str) -> Option<Format> {
        if is_integration_topic(topic) {
            return None;
        }
        let bound = || self.schemas.binding_of(topic).map(Format::Protobuf);
        Topic::parse(topic).map(|_| Format::Sparkplug).or_else(bound)
    }
}

fn prepare(messages: impl Iterator<Item = Subject>) -> (Vec<Subject>, Vec<Question>) {
    let subjects: Vec<Subject> = messages.take(ROUND_MESSAGES).collect();
    let questions = subjects.iter().enumerate().filter_map(Question::new).collect();
    (subjects, questions)
}
