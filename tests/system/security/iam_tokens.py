"""Signs the tokens of IAM logins."""

from botocore.credentials import Credentials
from botocore.hooks import HierarchicalEmitter
from botocore.model import ServiceId
from botocore.signers import RequestSigner


def token(
    key: str = "AKID",
    secret: str = "secret",
    cluster: str = "shop",
    user: str = "app",
    region: str = "eu-west-1",
    service: str = "memorydb",
) -> str:
    credentials = Credentials(key, secret)
    events = HierarchicalEmitter()  # the signer holds only a weak reference
    signer = RequestSigner(ServiceId(service), region, service, "v4", credentials, events)
    request = {
        "method": "GET",
        "url": f"https://{cluster}/?Action=connect&User={user}",
        "body": {},
        "headers": {},
        "context": {},
    }
    signed: str = signer.generate_presigned_url(request, "connect", region_name=region, expires_in=900)
    return signed.removeprefix("https://")
