//! The result of a command that takes `--group`.

use serde::{Deserialize, Serialize};
use stor_api::objects::Page;

/// One object, or with `--group` a list of them. It is printed in the form in which it was received.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Members<T> {
    Group(Page<T>),
    One(T),
}

impl<T> Members<T> {
    pub(super) fn all(&mut self) -> &mut [T] {
        match self {
            Self::Group(page) => &mut page.items,
            Self::One(one) => std::slice::from_mut(one),
        }
    }

    /// The same form with other objects, one for each of these.
    pub(super) fn with<U>(&self, mut items: Vec<U>) -> Members<U> {
        match items.pop_if(|_| matches!(self, Self::One(_))) {
            Some(one) => Members::One(one),
            None => Members::Group(Page::of(items)),
        }
    }

    /// The text of each, one after another.
    pub(super) fn lines(&self, line: impl Fn(&T) -> String) -> String {
        match self {
            Self::Group(page) => page.items.iter().map(line).collect(),
            Self::One(one) => line(one),
        }
    }
}
