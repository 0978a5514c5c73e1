// Takes and releases a lock with the client that openapi-generator has generated, which uses
// OkHttp. The argument is the URL of a node.

import org.openapitools.client.ApiClient;
import org.openapitools.client.ApiException;
import org.openapitools.client.api.LocksApi;
import org.openapitools.client.model.Acquire;
import org.openapitools.client.model.Release;

static final String LOCK = "reports/java";

void main(String[] arguments) throws ApiException {
  var requests = new AtomicInteger();
  var client = new ApiClient().setBasePath(arguments[0]);
  var http = client.getHttpClient().newBuilder().readTimeout(Duration.ofMinutes(1));
  http.addNetworkInterceptor(
      chain -> {
        requests.incrementAndGet();
        return chain.proceed(chain.request());
      });
  var locks = new LocksApi(client.setHttpClient(http.build()));

  var granted = locks.acquireWithHttpInfo(LOCK, null, null, null, new Acquire().ttlMs(600_000L));
  try {
    locks.acquire(LOCK, null, null, null, new Acquire().waitMs(100L));
    throw new AssertionError("the lock was granted twice");
  } catch (ApiException e) {
    if (e.getCode() != 408 || requests.get() != 2) {
      throw new AssertionError("expected one timeout, after " + requests + " requests", e);
    }
  }

  var lease = granted.getData();
  long revision = Long.parseLong(granted.getHeaders().get("lockring-revision").getFirst());
  var release = new Release().session(lease.getSession()).fence(lease.getFence());
  locks.release(LOCK, release, "release", revision);
  // The threads of OkHttp would delay the exit.
  System.exit(0);
}
