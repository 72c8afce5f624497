//! The id of a project, and the names that are unique only within one.

use std::fmt;

use minicbor::data::{Tag, Type};
use minicbor::encode::Write;
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

use super::EntryId;

/// Id of a project (`p_…`). The default project, which has the configuration file's keys, has an empty one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug, Default)]
#[cbor(transparent)]
pub struct ProjectId(String);

impl ProjectId {
    /// The project of the configuration file.
    pub const DEFAULT: Self = Self(String::new());
    /// What operators call that project.
    pub const DEFAULT_NAME: &str = "default";
    /// The beginning of all other ids.
    pub const PREFIX: &str = "p_";

    /// Returns a new id. It is also the name of a folder, so it does not rely on case.
    #[must_use]
    pub fn generate(random: u64) -> Self {
        Self(format!("{}{:012x}", Self::PREFIX, random >> 16))
    }

    /// Reads the output of [`Self::as_str`].
    #[must_use]
    pub fn parse(text: &str) -> Self {
        match text {
            Self::DEFAULT_NAME => Self::DEFAULT,
            id => Self(id.to_owned()),
        }
    }

    /// Whether this is [`Self::DEFAULT`].
    #[must_use]
    pub const fn is_default(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the id as operators see it.
    #[must_use]
    pub fn as_str(&self) -> &str {
        if self.is_default() {
            Self::DEFAULT_NAME
        } else {
            &self.0
        }
    }

    /// Returns the value for an optional field. Without the field, a record has the bytes that older nodes read.
    #[must_use]
    pub fn stored(&self) -> Option<Self> {
        (!self.is_default()).then(|| self.clone())
    }
}

impl fmt::Display for ProjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A room's project and name, which together are unique within the cluster. `Display` is for logs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct RoomName(String);

impl RoomName {
    /// Encloses the project at the beginning of a key.
    const MARK: char = '\0';

    /// Returns the room that the users of `project` call `name`.
    #[must_use]
    pub fn new(project: &ProjectId, name: &str) -> Self {
        // A name with the mark gets an empty project in front, and so imitates no other.
        if project.is_default() && !name.starts_with(Self::MARK) {
            return Self(name.to_owned());
        }
        Self(format!("{0}{1}{0}{name}", Self::MARK, project.0))
    }

    /// Reads the output of [`Self::key`]. The text must come from a node, and never from a user.
    #[must_use]
    pub fn from_key(key: impl Into<String>) -> Self {
        Self(key.into())
    }

    /// Returns a text that no other room of any project has, for messages between nodes.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.0
    }

    /// Returns the text that spreads rooms over nodes and threads. For the default project, it is what 0.2.0 uses.
    #[must_use]
    pub fn placement_key(&self) -> &str {
        match self.parts() {
            ("", name) => name,
            _ => &self.0,
        }
    }

    /// Returns the name in tokens and API calls.
    #[must_use]
    pub fn name(&self) -> &str {
        self.parts().1
    }

    /// Returns the room's project.
    #[must_use]
    pub fn project(&self) -> ProjectId {
        ProjectId(self.parts().0.to_owned())
    }

    /// Whether the room belongs to `project`.
    #[must_use]
    pub fn is_in(&self, project: &ProjectId) -> bool {
        self.parts().0 == project.0
    }

    fn parts(&self) -> (&str, &str) {
        let marked = self.0.strip_prefix(Self::MARK);
        (marked.and_then(|rest| rest.split_once(Self::MARK))).unwrap_or(("", &self.0))
    }
}

/// The encoding version that has added projects.
const TAG: Tag = Tag::new(19);

/// A plain text is a name in the default project, whatever it contains, because older nodes write any name so.
impl<C> Encode<C> for RoomName {
    fn encode<W: Write>(
        &self,
        encoder: &mut Encoder<W>,
        _: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        if !self.is_in(&ProjectId::DEFAULT) {
            encoder.tag(TAG)?;
        }
        encoder.str(self.placement_key())?.ok()
    }
}

impl<'b, C> Decode<'b, C> for RoomName {
    fn decode(decoder: &mut Decoder<'b>, _: &mut C) -> Result<Self, decode::Error> {
        if decoder.datatype()? != Type::Tag {
            return Ok(Self::new(&ProjectId::DEFAULT, decoder.str()?));
        }
        match (decoder.tag()?, Self::from_key(decoder.str()?)) {
            (TAG, room) if !room.is_in(&ProjectId::DEFAULT) => Ok(room),
            _ => Err(decode::Error::message("a room's key lacks its project")),
        }
    }
}

impl fmt::Display for RoomName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.parts() {
            ("", name) => f.write_str(name),
            (project, name) => write!(f, "{project}/{name}"),
        }
    }
}

/// A room of the default project. Only tests have this, so that no other code can forget the project.
#[cfg(any(test, feature = "fixture"))]
impl From<&str> for RoomName {
    fn from(name: &str) -> Self {
        Self::new(&ProjectId::DEFAULT, name)
    }
}

#[cfg(any(test, feature = "fixture"))]
impl From<String> for RoomName {
    fn from(name: String) -> Self {
        name.as_str().into()
    }
}

impl EntryId {
    /// Appends the project to the id of an egress or a URL ingress. A worker reports these with no other hint.
    #[must_use]
    pub fn within(self, project: &ProjectId) -> Self {
        match project.stored() {
            Some(project) => Self(format!("{self}-{project}")),
            None => self,
        }
    }

    /// Returns the project that [`Self::within`] has appended.
    #[must_use]
    pub fn project(&self) -> ProjectId {
        match self.0.rsplit_once('-') {
            Some((_, id)) if id.starts_with(ProjectId::PREFIX) => ProjectId(id.to_owned()),
            _ => ProjectId::DEFAULT,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::holders::RoomHash;

    proptest! {
        #[test]
        fn no_name_imitates_another_project(name in "(\0|p_000000000000|default|a|/){0,6}", is_default: bool) {
            let project = if is_default { ProjectId::DEFAULT } else { ProjectId::generate(0) };
            let room = RoomName::from_key(RoomName::new(&project, &name).key());
            prop_assert_eq!((room.project(), room.name()), (project, &*name));
            let bytes = minicbor::to_vec(&room).expect("has an encoding");
            prop_assert_eq!(bytes == minicbor::to_vec(&name).expect("has an encoding"), is_default);
            prop_assert_eq!(minicbor::decode(&bytes).ok(), Some(room.clone()));
            let imitation = RoomName::new(&ProjectId::DEFAULT, room.key());
            prop_assert!(imitation == room || RoomHash::of(&imitation) != RoomHash::of(&room));
        }
    }

    #[test]
    fn id_tells_its_project() {
        for project in [ProjectId::DEFAULT, ProjectId::generate(u64::MAX)] {
            assert_eq!(EntryId::from("EG_a-b").within(&project).project(), project);
        }
    }
}
