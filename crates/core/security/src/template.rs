//! Strings with placeholders, such as `${clientId}`.

/// A string, split at its placeholders.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PlaceholderTemplate(Vec<TemplateSegment>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum TemplateSegment {
    Text(String),
    Placeholder(&'static str),
}

impl PlaceholderTemplate {
    /// Fails if a placeholder is not one of `names`. (`$` without a brace is plain text.)
    pub(super) fn parse(text: &str, names: &[&'static str]) -> Result<Self, String> {
        let mut segments = Vec::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once("${") {
            let (name, after) =
                after.split_once('}').ok_or("a placeholder has no closing brace")?;
            let known = names.iter().find(|known| **known == name);
            let name = known.ok_or_else(|| format!("unknown placeholder ${{{name}}}"))?;
            segments.extend([
                TemplateSegment::Text(before.to_owned()),
                TemplateSegment::Placeholder(name),
            ]);
            rest = after;
        }
        segments.push(TemplateSegment::Text(rest.to_owned()));
        Ok(Self(segments))
    }

    pub(super) fn has_placeholders(&self) -> bool {
        self.0.len() > 1
    }

    pub(super) fn uses(&self, name: &str) -> bool {
        self.0
            .iter()
            .any(|part| matches!(part, TemplateSegment::Placeholder(used) if *used == name))
    }

    /// Replaces each placeholder with its `value`. Returns the text, or the first error.
    pub(super) fn fill(
        &self,
        value: impl Fn(&str) -> Result<String, String>,
    ) -> Result<String, String> {
        let fill = |segment: &TemplateSegment| match segment {
            TemplateSegment::Text(text) => Ok(text.clone()),
            TemplateSegment::Placeholder(name) => value(name),
        };
        self.0.iter().map(fill).collect()
    }
}
