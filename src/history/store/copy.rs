//! Copies rows from a local store to a sink.
//!
//! Each write gives a row the next *sequence number* of its store. A node copies by offering the rows after a
//! sink's cursor, which the sink moves in the transaction that stores them. A sink gets each row from every
//! voter, so an offer only names a large one, by its *head*. A second offer brings those that the sink lacks.

use futures_util::TryStreamExt as _;
use minicbor::{Decode, Encode};
use sqlx::Row as _;

use super::{Result, Sql, Store, decode, number};
use crate::erasure::Erasures;
use crate::row::{Kind, Row, Rows};
use crate::time::END;

/// Maximum number of rows in one offer. A visit takes up to 20 kB, and usually 2.
const OFFER_ROWS_MAX: u64 = 512;
/// An offer ends with the row that fills this, counted with the details of its heads.
const OFFER_BYTES_MAX: u64 = 2 << 20;
/// A row with a longer detail is offered by its head.
const DETAIL_BYTES_MAX: u64 = 32 << 10;

/// The rows of one store after a cursor.
#[derive(Clone, Default, Encode, Decode, Debug)]
pub struct Offer {
    /// The id of the store that has them. Without one, the rows come ahead of their turn, and move no cursor.
    #[n(0)]
    pub source: String,
    /// The cursor that the sink must have. With a later one than it can have, the offer only asks for its cursor.
    #[n(1)]
    pub after: u64,
    /// The sink's next cursor.
    #[n(2)]
    pub until: u64,
    /// Whether the source has no further rows.
    #[n(3)]
    pub is_last: bool,
    /// The whole rows.
    #[n(4)]
    pub rows: Vec<Row>,
    /// The large rows without their details, each after its sequence number.
    #[n(5)]
    pub heads: Vec<(u64, Row)>,
}

/// A sink's answer to an offer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Receipt {
    /// The sink has all of the source's rows up to this sequence number.
    pub cursor: u64,
    /// The sequence numbers of the heads whose rows it lacks. If there are any, it has stored nothing.
    pub lacks: Vec<u64>,
}

impl Receipt {
    fn at(cursor: u64) -> Self {
        Self {
            cursor,
            lacks: Vec::new(),
        }
    }
}

impl Store {
    /// Offers the rows after a sink's cursor by calling `send` once or twice. Without a cursor, it asks for one.
    /// Another region gets `only_shared` kinds: those of the usage, and the bars.
    /// Returns the sink's new cursor, and the last sequence number if that has left no rows.
    ///
    /// # Errors
    /// The store or `send` has failed.
    pub async fn copy<F: Future<Output = Result<Receipt>>>(
        &self,
        after: Option<u64>,
        only_shared: bool,
        send: impl Fn(Offer) -> F,
    ) -> Result<(u64, Option<u64>)> {
        let offer = self.offer(after, only_shared).await?;
        let end = offer.is_last.then_some(offer.until);
        let again = (!offer.heads.is_empty()).then(|| offer.clone());
        let mut receipt = send(offer).await?;
        if let Some(mut offer) = again
            && !receipt.lacks.is_empty()
        {
            // A row that is gone by now was deleted, or has a later number.
            let sql = Sql::rows(true).and("FROM records WHERE seq IN (");
            let sql = (receipt.lacks.iter()).fold(sql, |sql, seq| sql.and("?, ").number(*seq));
            offer.rows.extend(self.fetch_rows(sql.and("NULL)")).await?);
            offer.heads.clear();
            receipt = send(offer).await?;
        }
        Ok((receipt.cursor, end.filter(|end| *end <= receipt.cursor)))
    }

    pub(crate) async fn offer(&self, after: Option<u64>, only_shared: bool) -> Result<Offer> {
        let mut offer = Offer {
            source: self.prepare().await?.to_owned(),
            after: after.unwrap_or(END),
            until: END,
            ..Offer::default()
        };
        let Some(after) = after else {
            return Ok(offer);
        };
        let last = *self.written.borrow();
        // SQLite knows a length without reading the bytes.
        let sql = Sql::rows(false).and(
            ", CASE WHEN length(detail) > ? THEN x'' ELSE detail END, length(detail), seq \
             FROM records WHERE seq > ? AND seq <= ?",
        );
        let sql = sql.number(DETAIL_BYTES_MAX).number(after).number(last);
        // The plus keeps SQLite from the index by kind.
        let sql = sql.and(if only_shared {
            " AND +kind IN (7, 8, 9, 10, 15)"
        } else {
            ""
        });
        let sql = sql.and(" ORDER BY seq LIMIT ?").number(OFFER_ROWS_MAX);
        let mut found = self.query(sql).fetch(&self.pool);
        let mut bytes = 0;
        for _ in 0..OFFER_ROWS_MAX {
            let Some(found) = found.try_next().await? else {
                offer.until = last.max(after);
                offer.is_last = true;
                break;
            };
            let row = decode(&found)?;
            let length = number(&found, 13)?;
            offer.until = number(&found, 14)?;
            bytes += (size_of::<Row>() + row.body.len()) as u64 + length;
            if length > DETAIL_BYTES_MAX {
                offer.heads.push((offer.until, row));
            } else {
                offer.rows.push(row);
            }
            if bytes >= OFFER_BYTES_MAX {
                break;
            }
        }
        Ok(offer)
    }

    /// Stores an offer, unless rows before it are missing, or those of its heads.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn accept(&self, offer: Offer, erasures: &Erasures) -> Result<Receipt> {
        let rows = Rows::from_iter(offer.rows).into_vec();
        if offer.source.is_empty() {
            return self.write(&rows, erasures).await.map(|()| Receipt::at(0));
        }
        let sql = Sql::new("SELECT seq FROM cursors WHERE source = ?").text(&offer.source);
        let cursor = self.fetch_number(sql).await?.unwrap_or(0);
        if cursor < offer.after || cursor >= offer.until {
            return Ok(Receipt::at(cursor));
        }
        let lacks = self.lacks(offer.heads).await?;
        if !lacks.is_empty() {
            return Ok(Receipt { cursor, lacks });
        }
        let advance = Sql::new(
            "INSERT INTO cursors VALUES (?, ?) ON CONFLICT (source) DO UPDATE SET seq = excluded.seq",
        );
        let advance = advance.text(&offer.source).number(offer.until);
        self.commit(&rows, erasures, Some(advance)).await?;
        Ok(Receipt::at(offer.until))
    }

    /// Returns the sequence numbers of the heads that are new or newer.
    async fn lacks(&self, mut heads: Vec<(u64, Row)>) -> Result<Vec<u64>> {
        if heads.is_empty() {
            return Ok(Vec::new());
        }
        let mut sql = Sql::new("SELECT session, kind, key FROM records WHERE ");
        for (index, (_, head)) in heads.iter().enumerate() {
            sql = (sql.and(if index == 0 { "" } else { " OR " }))
                .and("(session = ? AND kind = ? AND key = ? AND version >= ?)")
                .text(&head.session)
                .number(head.kind.0.into())
                .text(&head.key)
                .number(head.version);
        }
        for found in self.fetch(sql).await? {
            let id: (&str, _, &str) = (
                found.try_get(0)?,
                Kind(number(&found, 1)? as u8),
                found.try_get(2)?,
            );
            heads.retain(|(_, head)| (&*head.session, head.kind, &*head.key) != id);
        }
        Ok(heads.into_iter().map(|(seq, _)| seq).collect())
    }
}
