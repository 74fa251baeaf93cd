//! Issues tickets for the admin ports. They are signed and not stored, so this bypasses the core and the log.

use std::io;
use std::sync::Arc;

use dfs_admin::{Claims, Purpose, certificate_pem};
use dfs_proto::conn::{Conn, Responder};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::security::{Authn, IssueTicket, Ticket, TicketKind};
use dfs_proto::status::Status;

use crate::driver::Driver;

const DAY_S: u64 = 86_400;

impl Driver {
    /// Serves [`IssueTicket`]. A peer without a credential learns only the admin port's address.
    pub(super) fn ticket_request(self: &Arc<Driver>, conn: &Conn, frame: &Frame, reply: Responder) {
        let request: IssueTicket = match frame.decode() {
            Ok(request) => request,
            Err(error) => return reply.fail(Status::Malformed, &error.to_string()),
        };
        let (purpose, default_s, max_s) = match request.kind {
            TicketKind::Login => (Purpose::Link, DAY_S / 2, 30 * DAY_S),
            TicketKind::Bearer => (Purpose::Bearer, 365 * DAY_S, 3650 * DAY_S),
            TicketKind::Metrics => (Purpose::Metrics, 365 * DAY_S, 3650 * DAY_S),
        };
        let lifetime_s = request.lifetime_s.unwrap_or(default_s);
        if !(1..=max_s).contains(&lifetime_s) {
            return reply.fail(Status::Invalid, &format!("--for must be from 1s to {}d", max_s / DAY_S));
        }
        let (driver, caller, header) = (Arc::clone(self), conn.peer().authn, frame.header);
        // Reading the key and signing must not stall a thread that serves clients.
        self.runtime.spawn_blocking(move || match driver.issue_ticket(caller, purpose, lifetime_s) {
            Ok(ticket) => reply.send(Outgoing::reply(&header, &ticket)),
            Err(error) => reply.fail(Status::Io, &format!("cannot sign a ticket: {error}")),
        });
    }

    fn issue_ticket(&self, caller: Authn, purpose: Purpose, lifetime_s: u64) -> io::Result<Ticket> {
        let admin = self.admin_address.get().map(ToString::to_string);
        let holder = match caller {
            Authn::Principal(identity) => Some(identity),
            // A local admin has no credential, so its tickets end with this master's.
            Authn::LocalAdmin => self.keyring().identity(),
            Authn::Plaintext | Authn::Joiner => None,
        };
        let Some(holder) = holder else {
            return Ok(Ticket { secret: String::new(), lifetime_s: 0, admin, ca_pem: None });
        };
        let missing =
            || io::Error::other("this master lacks security/ca.key; copy it from another master or a backup");
        let authority = self.authority()?.ok_or_else(missing)?;
        let claims = Claims::new(purpose, holder.principal, dfs_admin::clock::unix_s(), lifetime_s)?;
        let secret = claims.sign(&authority)?;
        if purpose != Purpose::Link {
            log::info!("issued a bearer token for {lifetime_s} s to credential {}", holder.principal);
        }
        Ok(Ticket { secret, lifetime_s, admin, ca_pem: Some(certificate_pem(&authority.0.root.0)) })
    }
}
