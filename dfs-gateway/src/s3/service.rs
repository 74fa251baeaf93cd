//! Connects the operations of `s3s` to their implementations.

use std::sync::{Arc, OnceLock};

use axum::http::HeaderMap;
use dfs_client::fs::Filesystem;
use s3s::{S3, S3Request, S3Response, S3Result, TrailingHeaders, dto};

use super::document::Document;
use super::error::{Result, bail};
use super::expiry::ChangedRules;
use super::guard::Query;
use super::public::{self, Visitor};
use super::request::Region;
use super::settings::{Settings, Store};
use super::{
    acl, buckets, complete, copy, cors, delete, dirs, lifecycle, list, multipart, read, tagging, unset, write,
};
use crate::accounts::{KeyScope, User};
use crate::gateway::Gateway;
use crate::server::Peer;
use crate::staging::Staging;

#[derive(Debug)]
pub(super) struct Service {
    pub(super) gateway: Arc<Gateway>,
    pub(super) settings: Store,
    pub(super) changed_rules: ChangedRules,
    pub(super) locks: dirs::Locks,
}

/// An admitted request, without the input that `s3s` has parsed.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) service: Arc<Service>,
    pub(super) user: Arc<User>,
    pub(super) scope: KeyScope,
    /// Present if the request is anonymous.
    pub(super) visitor: Option<Visitor>,
    /// Empty for `ListBuckets`.
    pub(super) bucket: String,
    /// The bucket's settings when the request arrived.
    pub(super) settings: Arc<Settings>,
    pub(super) query: Query,
    pub(super) headers: HeaderMap,
    pub(super) document: Document,
    /// Present if the body is `aws-chunked`.
    pub(super) trailers: Option<TrailingHeaders>,
    /// The region for which the request is signed.
    pub(super) region: Option<String>,
    /// Counts the operation against `--max-requests` even after its client has disconnected.
    pub(super) peer: Option<Peer>,
    pub(super) deleting: OnceLock<Filesystem>,
}

impl Call {
    /// Returns a context without any details of a request, as background work has it.
    pub(super) fn new(
        service: &Arc<Service>,
        user: Arc<User>,
        bucket: &str,
        settings: Arc<Settings>,
    ) -> Call {
        Call {
            service: Arc::clone(service),
            user,
            scope: KeyScope::default(),
            visitor: None,
            bucket: bucket.to_owned(),
            settings,
            query: Query::default(),
            headers: HeaderMap::new(),
            document: Document::default(),
            trailers: None,
            region: None,
            peer: None,
            deleting: OnceLock::new(),
        }
    }

    /// Returns the call that the access check has admitted, with the rest of its request, and the input.
    fn split<T>(mut request: S3Request<T>) -> (Call, T) {
        let admitted: Call = request.extensions.remove().expect("the access check has admitted the request");
        let call = Call {
            query: request.extensions.remove().unwrap_or_default(),
            document: request.extensions.remove().unwrap_or_default(),
            headers: request.headers,
            trailers: request.trailing_headers,
            region: request.extensions.remove().map(|Region(name)| name).filter(|name| !name.is_empty()),
            ..admitted
        };
        (call, request.input)
    }

    pub(super) fn staging(&self) -> &Staging {
        &self.service.gateway.staging
    }

    /// Returns the user's handle for removals. Clients delete a tree in many requests of one kind, over lasting connections.
    pub(super) fn deleting(&self) -> &Filesystem {
        let source = (self.peer.as_ref().map(|peer| peer.addr), self.query.get("delete").is_some());
        self.deleting.get_or_init(|| self.user.fs.deleting(source, false))
    }

    /// Returns a context for removals along one branch of the tree. All of them use one [walking](Filesystem::walking) handle.
    pub(super) fn walking(&self) -> Call {
        let user = Arc::new(User { account: self.user.account.clone(), fs: self.deleting().walking() });
        let deleting = user.fs.clone().into();
        Call { deleting, ..Call::new(&self.service, user, &self.bucket, Arc::default()) }
    }

    /// Enforces `--max-file-size`.
    pub(super) fn check_size(&self, size: u64) -> Result<()> {
        let limit = self.service.gateway.config.max_file_size;
        if size > limit {
            bail!(EntityTooLarge, "{size} bytes exceed this gateway's limit of {limit} for an object");
        }
        Ok(())
    }
}

pub(super) struct Operations;

/// Runs an operation whose response has no contents.
async fn empty<Output: Default>(operation: impl Future<Output = Result<()>>) -> Result<Output> {
    operation.await.map(|()| Output::default())
}

/// Implements each operation as a future of its output, given the names for the call and the input.
macro_rules! operations {
    (|$call:ident, $parsed:ident| $($method:ident($input:ident) -> $output:ident = $run:expr;)+) => {
        #[async_trait::async_trait]
        impl S3 for Operations {
            async fn get_object(&self, request: S3Request<dto::GetObjectInput>) -> S3Result<S3Response<dto::GetObjectOutput>> {
                let (call, input) = Call::split(request);
                Ok(read::get(&call, input).await?)
            }

            async fn head_object(&self, request: S3Request<dto::HeadObjectInput>) -> S3Result<S3Response<dto::HeadObjectOutput>> {
                let (call, input) = Call::split(request);
                Ok(read::head(&call, input).await?)
            }

            $(async fn $method(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                #[allow(unused_variables, reason = "many operations need no input")]
                let (ref $call, $parsed) = Call::split(request);
                Ok(S3Response::new($run.await?))
            })+
        }
    };
}

operations! {
    |call, input|
    list_buckets(ListBucketsInput) -> ListBucketsOutput = buckets::list(call, input);
    create_bucket(CreateBucketInput) -> CreateBucketOutput = buckets::create(call, input);
    head_bucket(HeadBucketInput) -> HeadBucketOutput = buckets::head(call);
    get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput = buckets::location(call);
    delete_bucket(DeleteBucketInput) -> DeleteBucketOutput = empty(buckets::delete(call));
    list_objects(ListObjectsInput) -> ListObjectsOutput = list::v1(call, input);
    list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output = list::v2(call, input);
    get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput = read::attributes(call, input);
    put_object(PutObjectInput) -> PutObjectOutput = write::put(call, input);
    copy_object(CopyObjectInput) -> CopyObjectOutput = copy::object(call, input);
    delete_object(DeleteObjectInput) -> DeleteObjectOutput = empty(delete::one(call, input));
    delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput = delete::many(call);
    create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput = multipart::create(call, input);
    upload_part(UploadPartInput) -> UploadPartOutput = multipart::put_part(call, input);
    upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput = copy::part(call, input);
    list_parts(ListPartsInput) -> ListPartsOutput = multipart::list_parts(call, input);
    list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput = multipart::list_uploads(call, input);
    abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput = empty(multipart::abort(call, input));
    complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput = complete::complete(call, input);
    list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput = list::versions(call, input);
    get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput = tagging::get(call, &input.key);
    put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput = empty(tagging::put(call, &input.key));
    delete_object_tagging(DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput = empty(tagging::delete(call, &input.key));
    get_bucket_tagging(GetBucketTaggingInput) -> GetBucketTaggingOutput = tagging::get_of_bucket(call);
    put_bucket_tagging(PutBucketTaggingInput) -> PutBucketTaggingOutput = empty(tagging::put_of_bucket(call));
    delete_bucket_tagging(DeleteBucketTaggingInput) -> DeleteBucketTaggingOutput = empty(tagging::delete_of_bucket(call));
    get_bucket_cors(GetBucketCorsInput) -> GetBucketCorsOutput = cors::get(call);
    put_bucket_cors(PutBucketCorsInput) -> PutBucketCorsOutput = empty(cors::put(call));
    delete_bucket_cors(DeleteBucketCorsInput) -> DeleteBucketCorsOutput = empty(cors::delete(call));
    get_bucket_lifecycle_configuration(GetBucketLifecycleConfigurationInput) -> GetBucketLifecycleConfigurationOutput = lifecycle::get(call);
    put_bucket_lifecycle_configuration(PutBucketLifecycleConfigurationInput) -> PutBucketLifecycleConfigurationOutput = empty(lifecycle::put(call, input));
    delete_bucket_lifecycle(DeleteBucketLifecycleInput) -> DeleteBucketLifecycleOutput = empty(lifecycle::delete(call));
    get_object_acl(GetObjectAclInput) -> GetObjectAclOutput = acl::get(call, input);
    put_object_acl(PutObjectAclInput) -> PutObjectAclOutput = empty(acl::put(call, input));
    get_bucket_acl(GetBucketAclInput) -> GetBucketAclOutput = acl::get_of_bucket(call);
    put_bucket_acl(PutBucketAclInput) -> PutBucketAclOutput = empty(acl::put_of_bucket(call, input));
    get_bucket_policy(GetBucketPolicyInput) -> GetBucketPolicyOutput = public::get_policy(call);
    put_bucket_policy(PutBucketPolicyInput) -> PutBucketPolicyOutput = empty(public::put_policy(call, input));
    delete_bucket_policy(DeleteBucketPolicyInput) -> DeleteBucketPolicyOutput = empty(public::delete_policy(call));
    get_bucket_policy_status(GetBucketPolicyStatusInput) -> GetBucketPolicyStatusOutput = public::status(call);
    get_public_access_block(GetPublicAccessBlockInput) -> GetPublicAccessBlockOutput = public::get_block(call);
    put_public_access_block(PutPublicAccessBlockInput) -> PutPublicAccessBlockOutput = empty(public::put_block(call));
    delete_public_access_block(DeletePublicAccessBlockInput) -> DeletePublicAccessBlockOutput = empty(public::delete_block(call));
    get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput = empty(unset::check(call));
    get_bucket_accelerate_configuration(GetBucketAccelerateConfigurationInput) -> GetBucketAccelerateConfigurationOutput = empty(unset::check(call));
    get_bucket_logging(GetBucketLoggingInput) -> GetBucketLoggingOutput = empty(unset::check(call));
    get_bucket_notification_configuration(GetBucketNotificationConfigurationInput) -> GetBucketNotificationConfigurationOutput = empty(unset::check(call));
    list_bucket_analytics_configurations(ListBucketAnalyticsConfigurationsInput) -> ListBucketAnalyticsConfigurationsOutput = empty(unset::check(call));
    list_bucket_intelligent_tiering_configurations(ListBucketIntelligentTieringConfigurationsInput) -> ListBucketIntelligentTieringConfigurationsOutput = empty(unset::check(call));
    list_bucket_inventory_configurations(ListBucketInventoryConfigurationsInput) -> ListBucketInventoryConfigurationsOutput = empty(unset::check(call));
    list_bucket_metrics_configurations(ListBucketMetricsConfigurationsInput) -> ListBucketMetricsConfigurationsOutput = empty(unset::check(call));
    delete_bucket_encryption(DeleteBucketEncryptionInput) -> DeleteBucketEncryptionOutput = empty(unset::check(call));
    delete_bucket_ownership_controls(DeleteBucketOwnershipControlsInput) -> DeleteBucketOwnershipControlsOutput = empty(unset::check(call));
    delete_bucket_replication(DeleteBucketReplicationInput) -> DeleteBucketReplicationOutput = empty(unset::check(call));
    delete_bucket_website(DeleteBucketWebsiteInput) -> DeleteBucketWebsiteOutput = empty(unset::check(call));
    get_bucket_analytics_configuration(GetBucketAnalyticsConfigurationInput) -> GetBucketAnalyticsConfigurationOutput = unset::configuration(call);
    get_bucket_intelligent_tiering_configuration(GetBucketIntelligentTieringConfigurationInput) -> GetBucketIntelligentTieringConfigurationOutput = unset::configuration(call);
    get_bucket_inventory_configuration(GetBucketInventoryConfigurationInput) -> GetBucketInventoryConfigurationOutput = unset::configuration(call);
    get_bucket_metrics_configuration(GetBucketMetricsConfigurationInput) -> GetBucketMetricsConfigurationOutput = unset::configuration(call);
    get_bucket_encryption(GetBucketEncryptionInput) -> GetBucketEncryptionOutput = unset::not_found(call, "ServerSideEncryptionConfigurationNotFoundError", "server-side encryption");
    get_bucket_ownership_controls(GetBucketOwnershipControlsInput) -> GetBucketOwnershipControlsOutput = unset::not_found(call, "OwnershipControlsNotFoundError", "ownership controls");
    get_bucket_replication(GetBucketReplicationInput) -> GetBucketReplicationOutput = unset::not_found(call, "ReplicationConfigurationNotFoundError", "replication rules");
    get_bucket_request_payment(GetBucketRequestPaymentInput) -> GetBucketRequestPaymentOutput = unset::payment(call);
    get_bucket_website(GetBucketWebsiteInput) -> GetBucketWebsiteOutput = unset::not_found(call, "NoSuchWebsiteConfiguration", "website");
    get_object_lock_configuration(GetObjectLockConfigurationInput) -> GetObjectLockConfigurationOutput = unset::not_found(call, "ObjectLockConfigurationNotFoundError", "object lock");
    get_object_retention(GetObjectRetentionInput) -> GetObjectRetentionOutput = unset::no_lock(call, &input.key);
    get_object_legal_hold(GetObjectLegalHoldInput) -> GetObjectLegalHoldOutput = unset::no_lock(call, &input.key);
}
