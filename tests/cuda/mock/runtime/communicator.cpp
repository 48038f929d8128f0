// Creating and ending NCCL communicators. A unique ID holds the address of a thread that introduces the ranks.
#include "communicator.h"

namespace {
const char* const SAME_GPU = NCCL_VERSION_CODE < NCCL_VERSION(2, 30, 0) ? "Duplicate GPU detected"
                                                                        : "Multiple Ranks are using the same GPU";
std::atomic<const char*> last_warning = "";

struct UniqueId {
  sockaddr_in root;
  long token;  // It keeps a late rank out of a newer communicator that got the same port.
};

struct Registration {
  long token;
  int rank;
  int size;
  Member member;
};

// Wait until all ranks have registered, then send each the list of members.
void introduce(const tcp::Listener& listener, long token) {
  std::vector<int> sockets;
  std::vector<Member> members;
  while (members.empty() || sockets.size() < members.size()) {
    Registration registration;
    int socket = listener.accept(registration);
    if (socket < 0) continue;
    if (registration.token != token) {
      close(socket);
      continue;
    }
    members.resize(registration.size);
    members.at(registration.rank) = registration.member;
    sockets.push_back(socket);
  }
  for (int socket : sockets) {
    tcp::write(socket, members.data(), members.size() * sizeof(Member));
    close(socket);
  }
}

Member own_member(const tcp::Listener& listener, int device) {
  const char* host = getenv("NCCL_HOSTID");
  return {listener.address, std::hash<std::string>()(host ? host : host_name()), physical(device)};
}

ncclResult_t join(ncclComm_t comm, UniqueId id) try {
  tcp::Listener listener;
  Registration own = {id.token, comm->rank, comm->size, own_member(listener, comm->device)};
  int root = tcp::connect_to(id.root);
  tcp::write(root, &own, sizeof own);
  tcp::wait_until_readable(root, comm->aborted);
  comm->members.resize(comm->size);
  bool is_complete = tcp::read(root, comm->members.data(), comm->size * sizeof(Member));
  close(root);
  if (!is_complete) return ncclRemoteError;
  comm->connect(listener);
  std::set<std::pair<size_t, int>> gpus;
  for (auto& member : comm->members) gpus.emplace(member.host, member.gpu);
  if (gpus.size() == comm->members.size()) return ncclSuccess;
  last_warning = SAME_GPU;
  return ncclInvalidUsage;
} catch (ncclResult_t error) {
  return error;
}

ncclComm_t create(int rank, int size, int device) {
  count("communicator.gpu" + std::to_string(physical(device)));
  return new ncclComm{rank, size, device};
}
}  // namespace

ncclResult_t ncclGetVersion(int* version) {
  *version = NCCL_VERSION_CODE;
  return ncclSuccess;
}

const char* ncclGetLastError(ncclComm_t) { return last_warning; }
const char* ncclGetErrorString(ncclResult_t result) {
  return std::array{"no error", "unhandled cuda error", "unhandled system error", "internal error", "invalid argument",
                    "invalid usage (run with NCCL_DEBUG=WARN for details)",
                    "remote process exited or there was a network error", "NCCL operation in progress",
                    "timeout"}[result];
}

ncclResult_t ncclGetUniqueId(ncclUniqueId* result) try {
  auto listener = std::make_shared<tcp::Listener>();
  UniqueId id = {listener->address, Clock::now().time_since_epoch().count()};
  start_thread([=] { introduce(*listener, id.token); });
  *result = {};
  memcpy(result->internal, &id, sizeof id);
  return ncclSuccess;
} catch (ncclResult_t error) {
  return error;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* result, int size, ncclUniqueId given, int rank, ncclConfig_t* config) {
  if (rank < 0 || rank >= size) return ncclInvalidArgument;
  if (ensure_context()) return ncclUnhandledCudaError;
  UniqueId id;
  memcpy(&id, given.internal, sizeof id);
  ncclComm_t comm = create(rank, size, current_device);
  *result = comm;
  if (config && config->blocking == 0) {
    start_thread([=] { comm->error = join(comm, id); });
    return ncclInProgress;
  }
  comm->error = join(comm, id);
  return comm->error;
}

ncclResult_t ncclCommInitRank(ncclComm_t* result, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(result, size, id, rank, nullptr);
}

ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* result, ncclConfig_t*) try {
  struct Request {
    int color;
    std::pair<int, int> order;
    Member member;
  };
  *result = nullptr;
  tcp::Listener listener;
  Request own = {color, {key, parent->rank}, own_member(listener, parent->device)};
  std::map<std::pair<int, int>, Member> members;
  for (auto& part : parent->exchange(SETUP, Bytes((char*)&own, sizeof own))) {
    auto* request = (const Request*)part.data();
    if (request->color == color) members[request->order] = request->member;
  }
  if (color == NCCL_SPLIT_NOCOLOR) return ncclSuccess;
  ncclComm_t comm = create(std::distance(members.begin(), members.find(own.order)), members.size(), parent->device);
  for (auto& [order, member] : members) comm->members.push_back(member);
  comm->connect(listener);
  comm->error = ncclSuccess;
  *result = comm;
  return ncclSuccess;
} catch (ncclResult_t error) {
  return error;
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
  Lock lock(comm->mutex);
  comm->aborted = true;
  comm->changed.notify_all();
  for (auto [peer, socket] : comm->sockets) shutdown(socket, SHUT_RDWR);
  return ncclSuccess;
}

ncclResult_t ncclCommRevoke(ncclComm_t comm, int) { return ncclCommAbort(comm); }

// NCCL also waits until the peers are idle. The mock waits only for this rank's operations.
ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  if (initialize() == cudaSuccess && comm->last_operation.valid()) comm->last_operation.wait();
  return ncclSuccess;
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  ncclCommFinalize(comm);
  return ncclCommAbort(comm);
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* error) {
  *error = comm->error;
  return ncclSuccess;
}

ncclResult_t ncclCommCount(ncclComm_t comm, int* size) {
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommRegister(ncclComm_t, void* buffer, size_t, void** handle) {
  *handle = buffer;
  return ncclSuccess;
}

ncclResult_t ncclCommDeregister(ncclComm_t, void*) { return ncclSuccess; }
