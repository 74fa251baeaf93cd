//! Connects the operations of `s3s` to their implementations.

use std::sync::{Arc, OnceLock};

use axum::http::HeaderMap;
use dfs_client::fs::Filesystem;
use s3s::{S3, S3Request, S3Response, S3Result, TrailingHeaders, dto};

use super::access::Admission;
use super::document::Document;
use super::error::{Result, ensure};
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

#[derive(Debug)]
pub(super) struct Service {
    pub(super) gateway: Arc<Gateway>,
    pub(super) settings: Store,
    pub(super) changed_rules: ChangedRules,
    pub(super) locks: dirs::Locks,
}

/// An admitted request, without the input that `s3s` has parsed.
pub(super) struct Call<'a> {
    pub(super) service: &'a Service,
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

impl<'a> Call<'a> {
    /// Returns the context for work that no request has asked for.
    pub(super) fn internal(service: &'a Service, user: Arc<User>, bucket: &str) -> Call<'a> {
        Call {
            service,
            user,
            scope: KeyScope::default(),
            visitor: None,
            bucket: bucket.to_owned(),
            settings: Arc::default(),
            query: Query::default(),
            headers: HeaderMap::new(),
            document: Document::default(),
            trailers: None,
            region: None,
            peer: None,
            deleting: OnceLock::new(),
        }
    }

    /// Returns the user's handle for removals. Clients delete a tree in many requests of one kind, over lasting connections.
    pub(super) fn deleting(&self) -> &Filesystem {
        let source = (self.peer.as_ref().map(|peer| peer.addr), self.query.get("delete").is_some());
        self.deleting.get_or_init(|| self.user.fs.deleting(source, false))
    }

    /// Returns a context for removals along one branch of the tree. All of them use one [walking](Filesystem::walking) handle.
    pub(super) fn walking(&self) -> Call<'a> {
        let user = Arc::new(User { account: self.user.account.clone(), fs: self.deleting().walking() });
        Call { deleting: user.fs.clone().into(), ..Call::internal(self.service, user, &self.bucket) }
    }

    /// Enforces `--max-file-size`.
    pub(super) fn check_size(&self, size: u64) -> Result<()> {
        let limit = self.service.gateway.config.max_file_size;
        ensure!(
            size <= limit,
            EntityTooLarge,
            "{size} bytes exceed this gateway's limit of {limit} for an object"
        );
        Ok(())
    }
}

impl Service {
    pub(super) fn new(gateway: Arc<Gateway>) -> Service {
        Service {
            settings: Store::new(&gateway.cluster.state),
            changed_rules: ChangedRules::default(),
            gateway,
            locks: dirs::Locks::default(),
        }
    }

    fn split<T>(&self, mut request: S3Request<T>) -> (Call<'_>, T) {
        let admission: Admission =
            request.extensions.remove().expect("the access check has admitted the request");
        let call = Call {
            query: request.extensions.remove().unwrap_or_default(),
            document: request.extensions.remove().unwrap_or_default(),
            trailers: request.trailing_headers,
            region: request.extensions.remove().map(|Region(name)| name).filter(|name| !name.is_empty()),
            ..admission.into_call(self, request.headers)
        };
        (call, request.input)
    }
}

pub(super) struct Operations(pub(super) Arc<Service>);

macro_rules! operations {
    ($($method:ident($input:ident) -> $output:ident = $run:path;)+) => {
        #[async_trait::async_trait]
        impl S3 for Operations {
            async fn get_object(&self, request: S3Request<dto::GetObjectInput>) -> S3Result<S3Response<dto::GetObjectOutput>> {
                let (call, input) = self.0.split(request);
                Ok(read::get(&call, input).await?)
            }

            async fn head_object(&self, request: S3Request<dto::HeadObjectInput>) -> S3Result<S3Response<dto::HeadObjectOutput>> {
                let (call, input) = self.0.split(request);
                Ok(read::head(&call, input).await?)
            }

            $(async fn $method(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                let (call, input) = self.0.split(request);
                Ok(S3Response::new($run(&call, input).await?))
            })+
        }
    };
}

operations! {
    list_buckets(ListBucketsInput) -> ListBucketsOutput = buckets::list;
    create_bucket(CreateBucketInput) -> CreateBucketOutput = buckets::create;
    head_bucket(HeadBucketInput) -> HeadBucketOutput = buckets::head;
    get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput = buckets::location;
    delete_bucket(DeleteBucketInput) -> DeleteBucketOutput = buckets::delete;
    list_objects(ListObjectsInput) -> ListObjectsOutput = list::v1;
    list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output = list::v2;
    get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput = read::attributes;
    put_object(PutObjectInput) -> PutObjectOutput = write::put;
    copy_object(CopyObjectInput) -> CopyObjectOutput = copy::object;
    delete_object(DeleteObjectInput) -> DeleteObjectOutput = delete::one;
    delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput = delete::many;
    create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput = multipart::create;
    upload_part(UploadPartInput) -> UploadPartOutput = multipart::put_part;
    upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput = copy::part;
    list_parts(ListPartsInput) -> ListPartsOutput = multipart::list_parts;
    list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput = multipart::list_uploads;
    abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput = multipart::abort;
    complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput = complete::complete;
    list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput = list::versions;
    get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput = tagging::get;
    put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput = tagging::put;
    delete_object_tagging(DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput = tagging::delete;
    get_bucket_tagging(GetBucketTaggingInput) -> GetBucketTaggingOutput = tagging::get_of_bucket;
    put_bucket_tagging(PutBucketTaggingInput) -> PutBucketTaggingOutput = tagging::put_of_bucket;
    delete_bucket_tagging(DeleteBucketTaggingInput) -> DeleteBucketTaggingOutput = tagging::delete_of_bucket;
    get_bucket_cors(GetBucketCorsInput) -> GetBucketCorsOutput = cors::get;
    put_bucket_cors(PutBucketCorsInput) -> PutBucketCorsOutput = cors::put;
    delete_bucket_cors(DeleteBucketCorsInput) -> DeleteBucketCorsOutput = cors::delete;
    get_bucket_lifecycle_configuration(GetBucketLifecycleConfigurationInput) -> GetBucketLifecycleConfigurationOutput = lifecycle::get;
    put_bucket_lifecycle_configuration(PutBucketLifecycleConfigurationInput) -> PutBucketLifecycleConfigurationOutput = lifecycle::put;
    delete_bucket_lifecycle(DeleteBucketLifecycleInput) -> DeleteBucketLifecycleOutput = lifecycle::delete;
    get_object_acl(GetObjectAclInput) -> GetObjectAclOutput = acl::get;
    put_object_acl(PutObjectAclInput) -> PutObjectAclOutput = acl::put;
    get_bucket_acl(GetBucketAclInput) -> GetBucketAclOutput = acl::get_of_bucket;
    put_bucket_acl(PutBucketAclInput) -> PutBucketAclOutput = acl::put_of_bucket;
    get_bucket_policy(GetBucketPolicyInput) -> GetBucketPolicyOutput = public::get_policy;
    put_bucket_policy(PutBucketPolicyInput) -> PutBucketPolicyOutput = public::put_policy;
    delete_bucket_policy(DeleteBucketPolicyInput) -> DeleteBucketPolicyOutput = public::delete_policy;
    get_bucket_policy_status(GetBucketPolicyStatusInput) -> GetBucketPolicyStatusOutput = public::status;
    get_public_access_block(GetPublicAccessBlockInput) -> GetPublicAccessBlockOutput = public::get_block;
    put_public_access_block(PutPublicAccessBlockInput) -> PutPublicAccessBlockOutput = public::put_block;
    delete_public_access_block(DeletePublicAccessBlockInput) -> DeletePublicAccessBlockOutput = public::delete_block;
    get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput = unset::empty;
    get_bucket_accelerate_configuration(GetBucketAccelerateConfigurationInput) -> GetBucketAccelerateConfigurationOutput = unset::empty;
    get_bucket_logging(GetBucketLoggingInput) -> GetBucketLoggingOutput = unset::empty;
    get_bucket_notification_configuration(GetBucketNotificationConfigurationInput) -> GetBucketNotificationConfigurationOutput = unset::empty;
    list_bucket_analytics_configurations(ListBucketAnalyticsConfigurationsInput) -> ListBucketAnalyticsConfigurationsOutput = unset::empty;
    list_bucket_intelligent_tiering_configurations(ListBucketIntelligentTieringConfigurationsInput) -> ListBucketIntelligentTieringConfigurationsOutput = unset::empty;
    list_bucket_inventory_configurations(ListBucketInventoryConfigurationsInput) -> ListBucketInventoryConfigurationsOutput = unset::empty;
    list_bucket_metrics_configurations(ListBucketMetricsConfigurationsInput) -> ListBucketMetricsConfigurationsOutput = unset::empty;
    delete_bucket_encryption(DeleteBucketEncryptionInput) -> DeleteBucketEncryptionOutput = unset::empty;
    delete_bucket_ownership_controls(DeleteBucketOwnershipControlsInput) -> DeleteBucketOwnershipControlsOutput = unset::empty;
    delete_bucket_replication(DeleteBucketReplicationInput) -> DeleteBucketReplicationOutput = unset::empty;
    delete_bucket_website(DeleteBucketWebsiteInput) -> DeleteBucketWebsiteOutput = unset::empty;
    get_bucket_analytics_configuration(GetBucketAnalyticsConfigurationInput) -> GetBucketAnalyticsConfigurationOutput = unset::configuration;
    get_bucket_intelligent_tiering_configuration(GetBucketIntelligentTieringConfigurationInput) -> GetBucketIntelligentTieringConfigurationOutput = unset::configuration;
    get_bucket_inventory_configuration(GetBucketInventoryConfigurationInput) -> GetBucketInventoryConfigurationOutput = unset::configuration;
    get_bucket_metrics_configuration(GetBucketMetricsConfigurationInput) -> GetBucketMetricsConfigurationOutput = unset::configuration;
    get_bucket_encryption(GetBucketEncryptionInput) -> GetBucketEncryptionOutput = unset::encryption;
    get_bucket_ownership_controls(GetBucketOwnershipControlsInput) -> GetBucketOwnershipControlsOutput = unset::ownership;
    get_bucket_replication(GetBucketReplicationInput) -> GetBucketReplicationOutput = unset::replication;
    get_bucket_request_payment(GetBucketRequestPaymentInput) -> GetBucketRequestPaymentOutput = unset::payment;
    get_bucket_website(GetBucketWebsiteInput) -> GetBucketWebsiteOutput = unset::website;
    get_object_lock_configuration(GetObjectLockConfigurationInput) -> GetObjectLockConfigurationOutput = unset::object_lock;
    get_object_retention(GetObjectRetentionInput) -> GetObjectRetentionOutput = unset::retention;
    get_object_legal_hold(GetObjectLegalHoldInput) -> GetObjectLegalHoldOutput = unset::legal_hold;
}
