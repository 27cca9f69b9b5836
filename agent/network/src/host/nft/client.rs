//! Commits nftables batches, and lists chains, rules and set elements.

use std::collections::BTreeSet;
use std::io;

use super::batch::Batch;
use super::protocol::{GET_CHAIN, GET_ELEMENT, GET_RULE, header};
use super::tables::{INGRESS_TABLE, TABLE};
use crate::host::family::Family;
use crate::host::firewall::{self, Chain};
use crate::host::netlink::{DUMP, Request, Socket, attribute, attributes, ignore_gone};

/// An nftables and conntrack socket, bound to the namespace where it was opened.
#[derive(Debug)]
pub struct Nft {
    pub(super) socket: Socket,
}

impl Nft {
    /// Opens a socket in the calling thread's namespace.
    pub fn open() -> io::Result<Self> {
        Ok(Self {
            socket: Socket::open(libc::NETLINK_NETFILTER)?,
        })
    }

    /// Commits a batch atomically.
    pub fn commit(&self, batch: Batch) -> io::Result<()> {
        if batch.is_empty() {
            return Ok(());
        }
        let (request, acks) = batch.finish();
        self.socket.batch(&request, acks)
    }

    /// Removes [`TABLE`] and [`INGRESS_TABLE`]. Succeeds if they are already gone.
    pub fn clear(&self) -> io::Result<()> {
        self.remove_tables(&[TABLE, INGRESS_TABLE])
    }

    /// Removes these tables in both address families. Succeeds if they are already gone.
    pub fn remove_tables(&self, tables: &[&'static str]) -> io::Result<()> {
        let tables = tables.iter().copied();
        let mut tables = tables.flat_map(|table| [(Family::V4, table), (Family::V6, table)]);
        tables.try_for_each(|(family, table)| {
            let mut batch = Batch::of(family, table);
            batch.remove_table();
            ignore_gone(self.commit(batch))
        })
    }

    /// Lists all chains, including those of other programs.
    pub fn chains(&self) -> io::Result<Vec<Chain>> {
        let mut request = Request::default();
        request.message(GET_CHAIN, DUMP, &header(0, 0));
        self.socket.dump(&request, firewall::parse_chain)
    }

    /// Lists the rules of a table in order; empty if the table does not exist.
    pub fn rules(&self, of: u8, table: &str) -> io::Result<Vec<firewall::Rule>> {
        let mut request = Request::default();
        request
            .message(GET_RULE, DUMP, &header(of, 0))
            .text(1, table);
        match self.socket.dump(&request, firewall::parse_rule) {
            Ok(rules) => Ok(rules),
            Err(error) => ignore_gone(Err(error)).map(|()| Vec::new()),
        }
    }

    /// Lists the keys and values of a map in [`TABLE`]; empty if the map does not exist.
    pub fn elements(&self, family: Family, set: &str) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        self.dump_set(family, TABLE, set, parse_elements)
    }

    /// Lists the keys of a set; empty if the set does not exist.
    pub fn keys(&self, family: Family, table: &str, set: &str) -> io::Result<BTreeSet<Vec<u8>>> {
        let elements = self.dump_set(family, table, set, parse_elements)?;
        Ok(elements.into_iter().map(|(key, _)| key).collect())
    }

    /// Lists the keys and packet counts of a set created by [`Batch::add_counters`].
    pub fn counts(
        &self,
        family: Family,
        table: &str,
        set: &str,
    ) -> io::Result<Vec<(Vec<u8>, u64)>> {
        self.dump_set(family, table, set, |payload| {
            let elements =
                attributes(attribute(payload.get(4..)?, 3)?).filter_map(|(_, element)| {
                    let key = attribute(attribute(element, 1)?, 1)?.to_vec();
                    let counter = attribute(attribute(element, 7)?, 2)?;
                    Some((
                        key,
                        u64::from_be_bytes(attribute(counter, 2)?.try_into().ok()?),
                    ))
                });
            Some(elements.collect())
        })
    }

    fn dump_set<T>(
        &self,
        family: Family,
        table: &str,
        set: &str,
        parse: impl Fn(&[u8]) -> Option<Vec<T>>,
    ) -> io::Result<Vec<T>> {
        let mut request = Request::default();
        request
            .message(GET_ELEMENT, DUMP, &header(family.number(), 0))
            .text(1, table)
            .text(2, set);
        let found = self.socket.dump(&request, parse);
        match found {
            Ok(parts) => Ok(parts.into_iter().flatten().collect()),
            Err(error) => match ignore_gone(Err(error)) {
                Ok(()) => Ok(Vec::new()),
                Err(error) => Err(error),
            },
        }
    }
}

/// Parses the keys and values of the set elements in one message.
pub(crate) fn parse_elements(payload: &[u8]) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
    let list = attribute(payload.get(4..)?, 3)?;
    let elements = attributes(list).filter_map(|(_, element)| {
        let key = attribute(attribute(element, 1)?, 1)?.to_vec();
        let value = attribute(element, 2)
            .and_then(|data| attribute(data, 1))
            .unwrap_or_default()
            .to_vec();
        Some((key, value))
    });
    Some(elements.collect())
}
