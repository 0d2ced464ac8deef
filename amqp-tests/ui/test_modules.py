"""Unit tests of the script modules."""


def call(screen, module, expression):
    """Imports a module of the page and evaluates an expression with it, which may be a promise."""
    version = screen.run("return document.querySelector('script').src.split('/').at(-2)")
    script = "const done = arguments[arguments.length - 1]; import(arguments[0]).then((m) => %s).then(done, (error) => done(String(error)))" % expression
    return screen.driver.execute_async_script(script, f"/ui/{version}/{module}")


def test_text_cannot_change_its_direction(fresh):
    assert call(fresh, "core/view.js", r"m.build(m.h('b', {}, 'a\u202eb')).textContent") == r"a\u{202e}b"


def test_ticks_are_round_and_reach_the_top(fresh):
    assert call(fresh, "core/ticks.js", "m.niceTicks(0)") == [0, 1]
    assert call(fresh, "core/ticks.js", "m.niceTicks(9)") == [0, 5, 10]
    assert call(fresh, "core/ticks.js", "m.niceTicks(95)") == [0, 50, 100]
    ticks = call(fresh, "core/ticks.js", "[1, 7, 33, 128, 999, 1234567].map((most) => m.niceTicks(most).at(-1) / most)")
    assert all(1 <= share <= 2.5 for share in ticks)
    assert call(fresh, "core/ticks.js", "m.niceTicks(3 * 1024 ** 3, true)") == [0, 1024**3, 2 * 1024**3, 3 * 1024**3]


def test_rates_restart_with_their_counters(fresh):
    samples = "{samples: [{sample: 5, timestamp: 20000}, {sample: 100, timestamp: 15000}, {sample: 50, timestamp: 10000}]}"
    assert call(fresh, "core/samples.js", f"m.ratePoints({samples})") == [{"t": 10000, "v": 10}, {"t": 15000, "v": 10}, {"t": 20000, "v": 0}]
    assert call(fresh, "core/samples.js", "m.ratePoints(undefined)") == []


def test_recorded_values_have_a_gap_where_refresh_was_paused(fresh):
    points = call(fresh, "core/samples.js", "[0, 5000, 90000].map((t) => m.record('n', 1, t)).at(-1)")
    assert [point["isAfterGap"] for point in points] == [True, False, True]


def test_bindings_are_arranged_in_columns_despite_cycles(fresh):
    bindings = "[['a', 'b'], ['b', 'c'], ['c', 'a'], ['z', 'a']].map(([source, destination]) => ({source, destination, destination_type: 'exchange', routing_key: 'k', arguments: {}}))"
    columns = call(fresh, "parts/graph.js", f"m.layOut('a', {bindings}).columns.map((column) => column.shown.map((one) => one.name))")
    assert columns == [["z"], ["a"], ["b"], ["c"]]
    assert call(fresh, "parts/graph.js", f"m.layOut('a', {bindings}).edges.length") == 4


def test_arguments_keep_their_types(fresh):
    pairs = "[{name: 'n', type: 'number', text: '5'}, {name: 'b', type: 'boolean', text: 'false'}, {name: 't', type: 'text', text: '5'}, {name: 'l', type: 'json', text: '[1]'}, {name: '', type: 'text', text: ''}]"
    assert call(fresh, "parts/form.js", f"m.toObject({pairs})") == {"n": 5, "b": False, "t": "5", "l": [1]}
    assert call(fresh, "parts/form.js", f"m.toObject(m.fromObject(m.toObject({pairs})))") == {"n": 5, "b": False, "t": "5", "l": [1]}


def test_replicas_are_listed_with_the_leader_first_and_their_state(fresh):
    queue = "{leader: 'b', members: ['a', 'b', 'c', 'd'], online: ['a', 'b', 'c'], in_sync: ['a', 'b']}"
    texts = f"import(new URL('../core/view.js', new URL(arguments[0], location))).then((view) => [...view.build(m.replicaTags({queue})).children].map((tag) => tag.textContent))"
    assert call(fresh, "parts/queue_tags.js", texts) == ["b (leader)", "a", "c (behind)", "d (down)"]


def test_the_view_touches_only_what_changed(fresh):
    script = """(() => {
        const root = document.createElement('div');
        document.body.append(root);
        const list = (keys) => m.h('ul', {}, keys.map((key) => m.h('li', { key }, m.h('input', { value: key }))));
        m.render(root, list(['a', 'b', 'c']));
        const [a, b, c] = root.querySelectorAll('input');
        b.focus();
        b.value = 'typed';
        m.render(root, list(['b', 'c', 'd']));
        const kept = document.activeElement === b && b.value === 'typed' && !a.isConnected;
        m.render(root, list(['d', 'c', 'b', 'a']));
        const order = [...root.querySelectorAll('input')].map((one) => one.value).join('');
        root.remove();
        return [kept, order, c.isConnected];
    })()"""
    assert call(fresh, "core/view.js", script) == [True, "dctypeda", False]


def test_elements_reject_scripts_and_external_links(fresh):
    for properties in ("{onclick: 'x'}", "{style: 'x'}", "{srcdoc: 'x'}", "{href: 'javascript:x'}", "{href: '//elsewhere'}", "{href: 'http://elsewhere'}"):
        outcome = call(fresh, "core/view.js", f"(() => {{ try {{ m.build(m.h('a', {properties})); return 'built' }} catch (error) {{ return 'rejected' }} }})()")
        assert outcome == "rejected", properties


def test_refreshing_continues_after_a_drawing_error(fresh):
    script = """new Promise((resolve) => {
        let calls = 0;
        const refresher = m.refreshing(async () => {}, () => {
            calls += 1;
            if (calls === 1) throw new Error('cannot draw');
            refresher.close();
            resolve(calls);
        });
    })"""
    assert call(fresh, "core/refresh.js", script) == 2
    fresh.driver.get_log("browser")  # this error is expected


def test_requests_time_out(fresh):
    script = """(async () => {
        const [fetched, timeout] = [window.fetch, AbortSignal.timeout];
        const waited = [];
        AbortSignal.timeout = (ms) => waited.push(ms) && timeout.call(AbortSignal, 10);
        window.fetch = (address, { signal }) => new Promise((answer, refuse) => signal.addEventListener('abort', () => refuse(signal.reason)));
        const left = new AbortController();
        const outcome = (asked) => asked.then(() => 'answered', (error) => error.name === 'AbortError' ? 'left' : error.message);
        try {
            const late = await outcome(m.get('overview', {}, { signal: left.signal }));
            const given = outcome(m.get('overview', {}, { signal: left.signal }));
            left.abort();
            return [late, await given, waited[0]];
        } finally {
            [window.fetch, AbortSignal.timeout] = [fetched, timeout];
        }
    })()"""
    assert call(fresh, "core/api.js", script) == ["the broker is not responding", "left", 20000]


def test_names_that_are_path_steps_are_rejected(fresh):
    assert call(fresh, "core/api.js", "m.path('queues', '/', 'a b', '...')") == "queues/%2F/a%20b/..."
    for name in (".", ".."):
        assert "use the command line" in call(fresh, "core/api.js", f"m.path('queues', '/', '{name}', 'contents')")


def test_charts_share_their_time_axis_and_draw_only_measured_times(fresh):
    script = """Promise.all(['view', 'samples'].map((name) => import(new URL(`../core/${name}.js`, new URL(arguments[0], location)))))
        .then(([view, samples]) => [0, 0.5, 2].map((age) => {
            const { from, to } = samples.timeAxis();
            const points = [to - age * (to - from), to].map((t) => ({ t, v: 5 }));
            const root = document.body.appendChild(document.createElement('div'));
            view.render(root, m.chart({ title: 'Test', unit: 'count', series: [{ name: 'n', color: 1, points }] }));
            const share = root.querySelector('g').getBBox().width / root.querySelector('.grid').getBBox().width;
            view.render(root);
            return share;
        }))"""
    assert [round(share, 1) for share in call(fresh, "parts/chart.js", script)] == [0, 0.5, 1]
