//! Which peers a listener admits, and which listeners a dialler accepts.

use dfs_proto::conn::{Conn, ConnError, Keyring, MasterList, Role, Target};
use dfs_proto::request::Op;
use dfs_proto::security::{Authn, Credential, Identity, Mode, PrincipalRole, Token, TokenSecret, Trust};
use dfs_proto::status::Status;

use crate::raw::RawPeer;
use crate::support::{CLUSTER, Ca, Echo, Served, Socket, hello, identity, round_trip, secure, wait_closed};

#[track_caller]
fn assert_refused(result: Result<Conn, ConnError>, advice: &str) {
    let error = result.unwrap_err();
    assert!(matches!(error, ConnError::Handshake { status: Status::Access, .. }), "{error:?}");
    assert!(error.to_string().contains(advice), "{error}");
}

#[track_caller]
fn assert_untrusted(result: Result<Conn, ConnError>, advice: &str) {
    let error = result.unwrap_err();
    assert!(matches!(error, ConnError::Untrusted { .. }), "{error:?}");
    assert!(error.to_string().contains(advice), "{error}");
}

#[tokio::test]
async fn dialler_refuses_a_listener_of_another_ca() {
    let served = Served::tcp(Ca::new().keyring(PrincipalRole::Master)).await;
    assert_untrusted(served.dial(&Ca::new().client()).await, "dfs join --force");
    assert_eq!(served.admitted(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn listener_refuses_certificates_that_its_ca_did_not_issue() {
    let ca = Ca::new();
    let served = Served::tcp(ca.keyring(PrincipalRole::Master)).await;
    let genuine = ca.issue(identity(PrincipalRole::Client));
    let foreign = Ca::new().issue(identity(PrincipalRole::Client));
    let with_our_root = Credential { root: genuine.root.clone(), ..foreign.clone() };
    for credential in [foreign, with_our_root] {
        let result = RawPeer::new(served.tcp_stream(), &credential, &genuine).hello();
        assert!(result.is_err(), "{result:?}");
    }
    RawPeer::connect(served.tcp_stream(), &genuine);
    served.accepted(0).await;
    assert_eq!(served.admitted(), 1);
}

#[tokio::test]
async fn dialler_checks_the_role_of_the_listener() {
    let ca = Ca::new();
    for role in PrincipalRole::ALL {
        let served = Served::tcp(ca.keyring(role)).await;
        for (target, wanted) in [
            (Target::Master, PrincipalRole::Master),
            (Target::ChunkServer, PrincipalRole::ChunkServer),
            (Target::DataPath, PrincipalRole::ChunkServer),
        ] {
            let result = served.dial(&ca.client().with_target(target)).await;
            if role == wanted {
                assert_eq!(result.unwrap().peer().authn, Authn::Principal(identity(role)));
            } else {
                assert_untrusted(result, &format!("a {wanted} was expected"));
            }
        }
    }
}

#[tokio::test]
async fn joiner_sends_its_secret_only_to_a_master_of_the_tokens_ca() {
    let ca = Ca::new();
    let token = Token {
        role: PrincipalRole::Client,
        cluster: CLUSTER,
        authority: ca.0.fingerprint(),
        secret: TokenSecret::generate().unwrap(),
        masters: Vec::new(),
    };
    for (case, keyring) in [
        ("another CA", Ca::new().keyring(PrincipalRole::Master)),
        ("a chunk server", ca.keyring(PrincipalRole::ChunkServer)),
        ("an open cluster", Keyring::default()),
        ("genuine", ca.keyring(PrincipalRole::Master)),
    ] {
        let served = Served::tcp(keyring).await;
        let masters = MasterList::parse(&served.addr.to_string()).unwrap();
        // Even the genuine listener only echoes, and issues nothing.
        let error = dfs_auth::join(&token, &masters, "joiner").await.unwrap_err().to_string();
        let is_sent = served.echo.requests.lock().unwrap().contains(&Op::Join);
        assert_eq!(is_sent, case == "genuine", "{case}: {error}");
        assert_eq!(error.contains("the token was not sent"), !is_sent, "{case}: {error}");
    }
}

#[tokio::test]
async fn credential_never_falls_back_to_plaintext() {
    let (ca, open) = (Ca::new(), Served::tcp(Keyring::default()).await);
    for dialler in [ca.client(), ca.data_client(), ca.joiner()] {
        assert_untrusted(open.dial(&dialler).await, "does not accept TLS");
    }
    // During a conversion, a chunk server may not have joined yet. The leader always has.
    let client = ca.client();
    client.keyring.set_trust(Trust { mode: Mode::Mixed, ..Trust::default() });
    assert_untrusted(open.dial(&client).await, "does not accept TLS");
    assert_eq!(open.admitted(), 0);
    let to_server = open.dial(&client.with_target(Target::DataPath)).await.unwrap();
    assert_eq!(to_server.peer().authn, Authn::Plaintext);
}

#[tokio::test]
async fn leaving_mixed_mode_closes_and_refuses_plaintext() {
    let ca = Ca::new();
    let served = Served::tcp(ca.keyring(PrincipalRole::Master)).await;
    served.keyring.set_trust(Trust { mode: Mode::Mixed, ..Trust::default() });
    let stranger = hello(Role::Client, &Keyring::default());
    let (plain, joined) = (served.dial(&stranger).await.unwrap(), served.dial(&ca.client()).await.unwrap());
    round_trip(&plain, Op::Lookup, 1, 0).await;
    served.keyring.set_trust(secure());
    wait_closed(&plain).await;
    assert_refused(served.dial(&stranger).await, "dfs join");
    round_trip(&joined, Op::Lookup, 1, 0).await;
}

#[tokio::test]
async fn only_a_masters_unix_socket_admits_its_owner_as_an_admin() {
    let ca = Ca::new();
    let master = Served::start(Socket::Unix, ca.keyring(PrincipalRole::Master), Echo::default()).await;
    let server = Served::start(Socket::Unix, ca.keyring(PrincipalRole::ChunkServer), Echo::default()).await;
    let plain = |role| hello(role, &Keyring::default());
    master.dial(&plain(Role::Tool)).await.unwrap();
    assert_eq!(master.accepted(0).await.peer().authn, Authn::LocalAdmin);
    assert_refused(server.dial(&plain(Role::Tool)).await, "dfs join");
    for role in [Role::Client, Role::ChunkServer, Role::Master] {
        assert_refused(master.dial(&plain(role)).await, "dfs join");
    }
}

#[tokio::test]
async fn revocation_closes_the_principals_connections_at_either_end() {
    let ca = Ca::new();
    let revoked = |role| Trust { revoked: [identity(role).principal].into(), ..secure() };
    for socket in [Socket::Tcp, Socket::Unix] {
        let served = Served::start(socket, ca.keyring(PrincipalRole::ChunkServer), Echo::default()).await;
        let admin = hello(Role::Client, &ca.keyring(PrincipalRole::Admin)).with_target(Target::DataPath);
        let (of_client, of_admin) =
            (served.dial(&ca.data_client()).await.unwrap(), served.dial(&admin).await.unwrap());
        served.keyring.set_trust(revoked(PrincipalRole::Client));
        wait_closed(&of_client).await;
        assert_refused(served.dial(&ca.data_client()).await, "was revoked");
        round_trip(&of_admin, Op::Read, 1, 1).await;

        admin.keyring.set_trust(revoked(PrincipalRole::ChunkServer));
        wait_closed(&of_admin).await;
        assert_untrusted(served.dial(&admin).await, "was revoked");
    }
}

#[tokio::test]
async fn replaced_key_keeps_its_connections_but_opens_no_more() {
    let ca = Ca::new();
    let served = Served::tcp(ca.keyring(PrincipalRole::Master)).await;
    let established = served.dial(&ca.client()).await.unwrap();
    let renewed = Identity { generation: 2, ..identity(PrincipalRole::Client) };
    served.keyring.set_trust(Trust { generations: [(renewed.principal, 2)].into(), ..secure() });
    assert_refused(served.dial(&ca.client()).await, "dfs credential revoke");
    served.dial(&hello(Role::Client, &Keyring::fixed(ca.issue(renewed)).unwrap())).await.unwrap();
    round_trip(&established, Op::Lookup, 1, 0).await;
}
