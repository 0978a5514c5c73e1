//! The Redis port with redis-py, and compared with Redis.

mod like_redis;
mod redis_py;
