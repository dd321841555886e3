//! Resource groups, which are classes. The built-in default group stands for "no class", and is only a record.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use stor_api::objects::Class;
use stor_api::reads;
use stor_client::transport::Transport as _;

use super::filter::{Filter, Rules};
use super::{spelling, uuid};
use crate::client::{Client, Record};
use crate::input::stor_name;
use crate::properties::Properties;
use crate::reply::{Code, Error, Result};

pub(crate) const DEFAULT_GROUP: &str = "DfltRscGrp";
/// The Stor name of [`DEFAULT_GROUP`].
pub(crate) const DEFAULT_KEY: &str = "dfltrscgrp";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct GroupRecord {
    pub(crate) name: String,
    pub(crate) description: String,
    pub(crate) props: Properties,
    pub(crate) filter: Filter,
    /// The properties of volume group 0, if it exists.
    pub(crate) volume_group: Option<Properties>,
    /// Why a setting of Cinder's volume type was refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) refusal: Option<String>,
}

impl Record for GroupRecord {
    const KIND: &'static str = "class";
}

#[derive(Debug)]
pub(crate) struct Group {
    /// `None` for the default group.
    pub(crate) class: Option<Class>,
    pub(crate) record: GroupRecord,
}

impl Group {
    pub(crate) async fn find(client: &Client, name: &str) -> Result<Option<Self>> {
        let key = stor_name(name)?;
        let class = match key.as_str() {
            DEFAULT_KEY => None,
            _ => match client.find(reads::class(&key)).await? {
                None => return Ok(None),
                class => class,
            },
        };
        let record = client.record(&key).await?.unwrap_or_default();
        Ok(Some(Self { class, record }))
    }

    pub(crate) async fn get(client: &Client, name: &str) -> Result<Self> {
        Self::find(client, name).await?.ok_or_else(|| {
            Error::new(Code::NoGroup, format!("resource group {name} does not exist"))
                .remedy("create it with `linstor resource-group create`")
        })
    }

    /// Like [`Self::get`], for a definition that joins the group.
    pub(crate) async fn get_usable(client: &Client, name: &str) -> Result<Self> {
        let group = Self::get(client, name).await?;
        let Some(refusal) = &group.record.refusal else {
            return Ok(group);
        };
        let message = format!("the volume type of resource group {name} cannot be used: {refusal}");
        Err(Error::invalid(message).remedy(format!(
            "create another volume type, or correct this one and run `storctl class delete {}`",
            group.key()
        )))
    }

    /// All groups, the default one first.
    pub(crate) async fn all(client: &Client) -> Result<Vec<Self>> {
        let classes: Vec<Class> = client.api.list(reads::classes()).await?;
        let classes = classes.into_iter().filter(|class| class.spec.name != DEFAULT_KEY);
        let mut records = client.records().await?;
        let join = |class: Option<Class>| {
            let key = class.as_ref().map_or(DEFAULT_KEY, |class| &class.spec.name);
            let record = records.remove(key).unwrap_or_default();
            Self { class, record }
        };
        Ok([None].into_iter().chain(classes.map(Some)).map(join).collect())
    }

    pub(crate) fn class_name(&self) -> Option<&str> {
        self.class.as_ref().map(|class| class.spec.name.as_str())
    }

    /// The Stor name.
    pub(crate) fn key(&self) -> &str {
        self.class_name().unwrap_or(DEFAULT_KEY)
    }

    pub(crate) fn name(&self) -> &str {
        self.class_name()
            .map_or(DEFAULT_GROUP, |key| spelling(&self.record.name, key))
    }

    /// The rules that a volume of this group has unless its request names others.
    pub(crate) fn class_rules(&self) -> Rules {
        self.class
            .as_ref()
            .map_or_else(Rules::default, |class| Rules::from(&class.spec))
    }

    pub(crate) fn filter(&self) -> Filter {
        match self.class {
            Some(_) => self.record.filter.with_rules(&self.class_rules()),
            None => self
                .record
                .filter
                .with_rules(&self.record.filter.rules().unwrap_or_default()),
        }
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({
            "name": self.name(),
            "description": self.record.description,
            "props": self.record.props,
            "select_filter": self.filter(),
            "uuid": uuid(&["group", self.key()]),
        })
    }

    pub(crate) fn volume_group_json(&self) -> Option<Value> {
        let props = self.record.volume_group.as_ref()?;
        Some(
            json!({"volume_number": 0, "props": props, "flags": [], "uuid": uuid(&["volume-group", self.key()])}),
        )
    }
}
