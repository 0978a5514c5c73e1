//! Scripts in Lua.
//!
//! Redis clients release and extend locks with small scripts, because Redis runs a script
//! atomically. Here a script runs in a [`transaction`](super::transaction), and runs again if one
//! of its keys has changed in the meantime.
//!
//! Scripts come from clients that do not trust each other, so they run in Luau, a Lua that is made
//! for such code. They can only call the commands of [`keys`](super::keys), and have little time
//! and memory. As in Redis, they cannot set global variables or change the library, so a run leaves
//! nothing behind for the next one.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::fmt::Write;
use std::rc::Rc;
use std::sync::Arc;

use lockring_core::TokenId;
use mlua::chunk::ChunkMode;
use mlua::{Lua, LuaOptions, StdLib, Table};
use parking_lot::Mutex;
use sha1::{Digest, Sha1};

use super::compile::compile;
use super::meter::STEP;
use super::timer::Timer;
use super::value::{Error, Value};

/// Scripts that a node remembers for each access token. Clients send a forgotten one again. Lock
/// clients have only a few scripts.
const SCRIPTS_MAX: usize = 64;
/// Maximum length of a script.
const SCRIPT_BYTES_MAX: usize = 16 * 1024;
/// The memory that a script can use.
const MEMORY_BYTES_MAX: usize = 512 * 1024;
/// The memory that a script may leave behind before it is collected at once.
const GARBAGE_BYTES_MAX: usize = 128 * 1024;

/// Maximum size of all values that a script returns, or passes to a command. In Lua, a list that
/// contains the same text many times needs little memory, but here each element is a copy.
const VALUES_BYTES_MAX: usize = 64 * 1024;
/// Bytes that each value counts in addition to its text.
const VALUE_BYTES: usize = 16;

/// Lua code that returns the global variables, and the read-only view of them that a script gets.
///
/// The time is only checked at the [steps](Timer) of a script, so no built-in function may take
/// long. So there are no patterns, `string.rep` and `table.sort`, and the functions that read any
/// number of texts as numbers have a limit. There are no `pcall` and coroutines either, with which
/// a script could catch the error that ends it.
const LIBRARY: &str = r"
    local commands, step, bytes_max = ...
    local function choose(from, names)
        local chosen = {}
        for name in string.gmatch(names, '%S+') do chosen[name] = from[name] end
        return chosen
    end
    local functions = 'assert error ipairs next pairs select tonumber tostring type unpack'
    local variables = choose(_G, functions)
    local text = choose(string, 'byte char format len lower reverse sub upper')
    local function refuse(_, name)
        error('ERR a script cannot set the global variable or function ' .. tostring(name), 0)
    end
    -- A view of a table that Rust changes.
    local function view(original)
        local meta = { __index = original, __newindex = refuse }
        return table.freeze(setmetatable({}, meta))
    end
    local function limited(original)
        return function(...)
            local bytes = 0
            for _, value in {...} do
                if type(value) == 'string' then bytes += #value end
            end
            if bytes > bytes_max then error('ERR the values are too large', 0) end
            return original(...)
        end
    end
    text.char, text.format = limited(text.char), limited(text.format)
    math.max, math.min = limited(math.max), limited(math.min)
    variables[step] = setmetatable({}, { __pow = function(_, value) return value end })
    getmetatable('').__index = text
    variables.string = table.freeze(text)
    variables.table = table.freeze(choose(table, 'concat getn insert maxn remove unpack'))
    variables.math = table.freeze(math)
    variables.redis = view(commands)
    return variables, view(variables)";

thread_local! {
    /// The interpreter of this thread. A new one takes most of a millisecond.
    static INTERPRETER: Cell<Option<Interpreter>> = const { Cell::new(None) };
}

/// The scripts that clients have sent to this node. Each access token has its own, so that no
/// client can delete the scripts of another.
#[derive(Debug, Default)]
pub(super) struct Scripts {
    by_token: Mutex<HashMap<TokenId, OwnScripts>>,
    /// Locked while a script is compiled.
    compiler: tokio::sync::Mutex<()>,
}

/// The scripts of one access token.
#[derive(Debug, Default)]
struct OwnScripts {
    /// The newest one first.
    known: VecDeque<Arc<Script>>,
    /// Only one request of each token waits for the compiler, so that tokens take turns.
    queue: Arc<tokio::sync::Mutex<()>>,
}

/// A script.
#[derive(Debug)]
pub(super) struct Script {
    /// The SHA-1 digest of its text.
    pub(super) digest: String,
    /// As a client has sent it.
    pub(super) text: Vec<u8>,
    bytecode: Vec<u8>,
}

/// Runs a command that a script calls.
pub(super) type Commands<'a> = dyn FnMut(&[&[u8]]) -> Result<Value, Error> + 'a;

/// An interpreter that runs one script after the other.
struct Interpreter {
    lua: Lua,
    /// The global variables, and what scripts see of them.
    variables: Table,
    view: Table,
    /// What a script can call as `redis`.
    commands: Table,
    timer: Rc<Timer>,
}

impl Scripts {
    /// Remembers a script for the clients with this access token.
    pub(super) async fn load(&self, token_id: TokenId, text: &[u8]) -> Result<Arc<Script>, Error> {
        if text.len() > SCRIPT_BYTES_MAX {
            return Err(format!("ERR a script has at most {SCRIPT_BYTES_MAX} bytes"));
        }
        let digest = digest_of(text);
        if let Some(script) = self.get(token_id, digest.as_bytes()) {
            return Ok(script);
        }
        let queue = Arc::clone(&self.by_token.lock().entry(token_id).or_default().queue);
        let _first = queue.lock().await;
        // Many connections can send a new script at the same time.
        if let Some(script) = self.get(token_id, digest.as_bytes()) {
            return Ok(script);
        }
        let _compiler = self.compiler.lock().await;
        let script = Arc::new(Script::new(text, compile(text).await?));
        let mut all = self.by_token.lock();
        let known = &mut all.entry(token_id).or_default().known;
        known.truncate(SCRIPTS_MAX - 1);
        known.push_front(Arc::clone(&script));
        Ok(script)
    }

    /// The script with this digest.
    pub(super) fn get(&self, token_id: TokenId, digest: &[u8]) -> Option<Arc<Script>> {
        let all = self.by_token.lock();
        let mut own = all.get(&token_id)?.known.iter();
        own.find(|script| script.digest.as_bytes().eq_ignore_ascii_case(digest))
            .cloned()
    }
}

fn digest_of(text: &[u8]) -> String {
    let mut digits = String::with_capacity(40);
    for byte in Sha1::digest(text) {
        let _ = write!(digits, "{byte:02x}");
    }
    digits
}

impl Script {
    pub(super) fn new(text: &[u8], bytecode: Vec<u8>) -> Self {
        Self {
            digest: digest_of(text),
            text: text.to_vec(),
            bytecode,
        }
    }

    /// Runs the script with its keys and other arguments. `may_be_long` means that the client has
    /// waited for its turn.
    pub(super) fn run(
        &self,
        names: &[&[u8]],
        arguments: &[&[u8]],
        may_be_long: bool,
        commands: &mut Commands<'_>,
    ) -> Result<Value, Error> {
        let mut run = || {
            let interpreter = INTERPRETER.take().map_or_else(Interpreter::new, Ok)?;
            let before = interpreter.lua.used_memory();
            interpreter.timer.start(may_be_long, names.len());
            let result = interpreter.run(self, names, arguments, commands);
            if interpreter.lua.used_memory() > before + GARBAGE_BYTES_MAX {
                interpreter.lua.gc_collect()?;
            }
            INTERPRETER.set(Some(interpreter));
            result
        };
        run().map_err(|error| message_of(&error))
    }
}

impl Interpreter {
    fn new() -> mlua::Result<Self> {
        let libraries = StdLib::STRING | StdLib::TABLE | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        let commands = helpers(&lua)?;
        let library = lua.load(LIBRARY).set_name("=library");
        let (variables, view) = library.call((&commands, STEP, VALUES_BYTES_MAX))?;
        let timer = Rc::new(Timer::new());
        let checked = Rc::clone(&timer);
        lua.set_interrupt(move |_| checked.step());
        Ok(Self {
            lua,
            variables,
            view,
            commands,
            timer,
        })
    }

    fn run(
        &self,
        script: &Script,
        names: &[&[u8]],
        arguments: &[&[u8]],
        commands: &mut Commands<'_>,
    ) -> mlua::Result<Value> {
        let lua = &self.lua;
        let strings = |words: &[&[u8]]| {
            let strings = words.iter().map(|word| lua.create_string(word));
            lua.create_sequence_from(strings.collect::<mlua::Result<Vec<_>>>()?)
        };
        self.variables.raw_set("KEYS", strings(names)?)?;
        self.variables.raw_set("ARGV", strings(arguments)?)?;
        let script = lua.load(script.bytecode.as_slice()).set_name("=script");
        let script = script.set_mode(ChunkMode::Binary);
        let script = script.set_environment(self.view.clone()).into_function()?;
        let commands = RefCell::new(commands);
        let call = |words: mlua::Variadic<mlua::Value>| {
            let mut left = VALUES_BYTES_MAX;
            let words = words.iter().map(|word| word_of(word, &mut left));
            let words = words.collect::<Result<Vec<_>, _>>()?;
            let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
            (commands.borrow_mut())(&words)
        };
        lua.scope(|scope| {
            self.commands.raw_set(
                "call",
                scope.create_function(|lua, words| {
                    let value = call(words).map_err(mlua::Error::runtime)?;
                    into_lua(lua, value)
                })?,
            )?;
            self.commands.raw_set(
                "pcall",
                scope.create_function(|lua, words| {
                    into_lua(lua, call(words).unwrap_or_else(Value::Error))
                })?,
            )?;
            // The limit is only set while the script runs, because it makes every access to the
            // interpreter take twice as long.
            lua.set_memory_limit(lua.used_memory() + MEMORY_BYTES_MAX)?;
            let result = script.call(());
            lua.set_memory_limit(0)?;
            let mut left = VALUES_BYTES_MAX;
            from_lua(result?, 0, &mut left)
        })
    }
}

/// The functions in `redis` that use no keys.
fn helpers(lua: &Lua) -> mlua::Result<Table> {
    let helpers = lua.create_table()?;
    for (name, field) in [("status_reply", "ok"), ("error_reply", "err")] {
        let reply = lua.create_function(move |lua, text: mlua::LuaString| {
            lua.create_table_from([(field, text)])
        })?;
        helpers.raw_set(name, reply)?;
    }
    let sha1 = |_: &Lua, text: mlua::LuaString| Ok(digest_of(&text.as_bytes()));
    helpers.raw_set("sha1hex", lua.create_function(sha1)?)?;
    // Old scripts call this before they use the time. In Redis, too, it has no effect any more.
    let replicate = |_: &Lua, ()| Ok(true);
    helpers.raw_set("replicate_commands", lua.create_function(replicate)?)?;
    Ok(helpers)
}

/// Subtracts the size of a value from what is left of the limit.
fn count(value: &mlua::Value, left: &mut usize) -> Result<(), Error> {
    let length = value.as_string().map_or(0, |text| text.as_bytes().len());
    let rest = left.checked_sub(length + VALUE_BYTES);
    *left = rest.ok_or("ERR the values are too large")?;
    Ok(())
}

/// A word of a command that a script calls.
fn word_of(value: &mlua::Value, left: &mut usize) -> Result<Vec<u8>, Error> {
    count(value, left)?;
    match value {
        mlua::Value::String(text) => Ok(text.as_bytes().to_vec()),
        mlua::Value::Integer(number) => Ok(number.to_string().into_bytes()),
        mlua::Value::Number(number) => Ok(number.to_string().into_bytes()),
        _ => Err("ERR arguments of a command must be strings or integers".into()),
    }
}

/// A reply as Redis gives it to scripts.
fn into_lua(lua: &Lua, value: Value) -> mlua::Result<mlua::Value> {
    Ok(match value {
        Value::Nil | Value::NilList => mlua::Value::Boolean(false),
        #[expect(clippy::cast_precision_loss, reason = "Lua 5.1 has only such numbers")]
        Value::Integer(number) => mlua::Value::Number(number as f64),
        Value::Text(bytes) => mlua::Value::String(lua.create_string(bytes)?),
        Value::Status(text) => mlua::Value::Table(lua.create_table_from([("ok", &*text)])?),
        Value::Error(text) => mlua::Value::Table(lua.create_table_from([("err", text)])?),
        Value::List(values) => {
            let values = values.into_iter().map(|value| into_lua(lua, value));
            let values = values.collect::<mlua::Result<Vec<_>>>()?;
            mlua::Value::Table(lua.create_sequence_from(values)?)
        }
        Value::Score(score) => into_lua(lua, Value::text(score.to_string()))?,
        Value::Set(members) => {
            let members = members.into_iter().map(Value::Text);
            into_lua(lua, Value::List(members.collect()))?
        }
        Value::Scored(members) => {
            let pairs = members.into_iter();
            let pairs = pairs.map(|(member, score)| (Value::Text(member), Value::Score(score)));
            into_lua(lua, Value::Map(pairs.collect()))?
        }
        Value::Map(pairs) => {
            let texts = pairs.into_iter().flat_map(|(key, value)| [key, value]);
            into_lua(lua, Value::List(texts.collect()))?
        }
    })
}

/// Converts what a script returns into a reply. As in Redis, numbers lose their fraction, and lists
/// end at the first nil.
fn from_lua(value: mlua::Value, depth: usize, left: &mut usize) -> mlua::Result<Value> {
    /// How deep lists can be nested.
    const DEPTH_MAX: usize = 8;
    count(&value, left).map_err(mlua::Error::runtime)?;
    Ok(match value {
        mlua::Value::Boolean(true) => Value::Integer(1),
        mlua::Value::Integer(number) => Value::Integer(number),
        #[expect(clippy::cast_possible_truncation, reason = "Redis does the same")]
        mlua::Value::Number(number) => Value::Integer(number as i64),
        mlua::Value::String(text) => Value::text(text.as_bytes()),
        mlua::Value::Table(table) => {
            if let Some(error) = field(&table, "err", left)? {
                return Ok(Value::Error(error));
            }
            if let Some(status) = field(&table, "ok", left)? {
                return Ok(Value::Status(status.into()));
            }
            if depth == DEPTH_MAX {
                return Err(mlua::Error::runtime("ERR the reply is nested too deeply"));
            }
            let values = table.sequence_values::<mlua::Value>();
            let values = values.map(|value| from_lua(value?, depth + 1, left));
            Value::List(values.collect::<mlua::Result<_>>()?)
        }
        _ => Value::Nil,
    })
}

/// The text in a field of a table, if there is any. Line breaks are replaced by spaces, because a
/// status ends at the first one, and the client would read the rest as another reply.
fn field(table: &Table, name: &str, left: &mut usize) -> mlua::Result<Option<String>> {
    let Some(text) = table.raw_get::<Option<mlua::LuaString>>(name)? else {
        return Ok(None);
    };
    count(&mlua::Value::String(text.clone()), left).map_err(mlua::Error::runtime)?;
    Ok(Some(text.to_string_lossy().replace(['\r', '\n'], " ")))
}

/// The error reply of a script that failed.
fn message_of(error: &mlua::Error) -> Error {
    let text = first_line(error);
    // Errors of commands begin with a code, as clients expect.
    let code = text.split(' ').next().unwrap_or_default();
    match !code.is_empty() && code.bytes().all(|byte| byte.is_ascii_uppercase()) {
        true => text,
        false => format!("ERR Error running script: {text}"),
    }
}

/// The text of an error without the trace of the script.
fn first_line(error: &mlua::Error) -> String {
    let text = match error {
        mlua::Error::CallbackError { cause, .. } => return first_line(cause),
        mlua::Error::RuntimeError(text) => text.clone(),
        other => other.to_string(),
    };
    text.lines().next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_that_a_script_returns_is_one_line() {
        let lua = Lua::new();
        let status = lua.create_table_from([("ok", "a\r\n+b")]).unwrap();
        let mut left = VALUES_BYTES_MAX;
        let reply = from_lua(mlua::Value::Table(status), 0, &mut left).unwrap();
        assert_eq!(reply, Value::Status("a  +b".into()));
    }

    #[test]
    fn size_of_a_reply_includes_its_statuses_and_errors() {
        for name in ["ok", "err"] {
            let lua = Lua::new();
            let text = "a".repeat(VALUES_BYTES_MAX / 2);
            let status = lua.create_table_from([(name, text)]).unwrap();
            // In Lua, this list contains the text only once.
            let list = lua.create_sequence_from([status.clone(), status]).unwrap();
            let mut left = VALUES_BYTES_MAX;
            let error = from_lua(mlua::Value::Table(list), 0, &mut left).unwrap_err();
            assert!(error.to_string().contains("too large"), "{error}");
        }
    }
}
