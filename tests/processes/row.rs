//! A row of the lease table, as DynamoDB or PostgreSQL stores it.

use serde_json::Value;

/// How far a shard is read, according to its row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// The row names no record.
    Beginning,
    At(String),
    After(String),
    End,
}

/// A row of the lease table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) owner: Option<String>,
    pub(crate) epoch: u64,
    pub(crate) counter: u64,
    pub(crate) place: Place,
    pub(crate) wanted_by: Option<String>,
}

impl Row {
    /// `None` if the row is malformed.
    pub(crate) fn of(row: &Value) -> Option<Self> {
        if row["format"] == 1 { Self::of_columns(row) } else { Self::of_item(row) }
    }

    fn of_columns(row: &Value) -> Option<Self> {
        let text = |name: &str| row[name].as_str().map(str::to_owned);
        let place = match row["checkpoint"].as_str().map(|text| text.split(' ').collect::<Vec<_>>()).as_deref() {
            None | Some(["since", _]) => Place::Beginning,
            Some(["at", number]) => Place::At((*number).to_owned()),
            Some(["after", number, _]) => Place::After((*number).to_owned()),
            Some(["SHARD_END"]) => Place::End,
            Some(_) => return None,
        };
        let (epoch, counter) = (row["epoch"].as_u64()?, row["counter"].as_u64()?);
        Some(Self { owner: text("owner"), epoch, counter, place, wanted_by: text("wanted_by") })
    }

    fn of_item(item: &Value) -> Option<Self> {
        let text = |name: &str| item[name]["S"].as_str().map(str::to_owned);
        let number = |name: &str| item[name]["N"].as_str()?.parse().ok();
        let place = match text("checkpoint")? {
            word if word == "SHARD_END" => Place::End,
            word if word == "TRIM_HORIZON" => text("openAtSequenceNumber").map_or(Place::Beginning, Place::At),
            number => Place::After(number),
        };
        Some(Self {
            owner: text("leaseOwner"),
            epoch: number("epoch")?,
            counter: number("leaseCounter")?,
            place,
            wanted_by: text("wantedBy"),
        })
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.place == Place::End
    }
}
