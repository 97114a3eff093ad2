package browser_test

import (
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// agentService is two processes of examples/agent behind a load balancer, with a tool server whose drafts the test writes.
type agentService struct {
	front     *httptest.Server
	processes [2]*url.URL
	database  string
	drafts    chan *draftCall

	current     atomic.Int32 // the index of the process that gets new requests
	rejectNext  atomic.Bool  // the next action or request for events gets a 502
	lastEventID atomic.Value // of the latest request for events
}

// draftCall is a call of the model. Each function sent to actions runs in its handler, and closing actions completes the reply.
type draftCall struct {
	actions chan func(http.ResponseWriter)
	ended   <-chan struct{}
}

func buildProgram(t *testing.T, pkg string) string {
	t.Helper()
	program := filepath.Join(t.TempDir(), filepath.Base(pkg))
	output, err := exec.CommandContext(t.Context(), "go", "-C", "../..", "build", "-o", program, pkg).CombinedOutput()
	require.NoError(t, err, "%s", output)
	return program
}

func startAgentService(t *testing.T) *agentService {
	t.Helper()
	program := buildProgram(t, "./examples/agent")
	s := &agentService{drafts: make(chan *draftCall)}
	tools := httptest.NewServer(http.HandlerFunc(s.serveTool))
	t.Cleanup(tools.Close)
	s.front = httptest.NewServer(s.loadBalancer())
	t.Cleanup(s.front.Close)
	server := mongotest.ReplicaSet(t)
	_, s.database = server.Database(t)
	for i := range s.processes {
		cmd := exec.CommandContext(t.Context(), program, "-listen", "127.0.0.1:0", "-database", s.database, "-tools", tools.URL)
		cmd.Env, cmd.Stderr = []string{"MONGODB_URI=" + server.URI()}, t.Output()
		cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
		stdout, err := cmd.StdoutPipe()
		require.NoError(t, err)
		require.NoError(t, cmd.Start())
		t.Cleanup(func() { _ = cmd.Wait(); assert.Zero(t, cmd.ProcessState.ExitCode()) })
		s.processes[i] = &url.URL{Scheme: "http"}
		_, err = fmt.Fscanf(stdout, "listening on %s\n", &s.processes[i].Host)
		require.NoError(t, err)
	}
	return s
}

func (s *agentService) loadBalancer() http.Handler {
	proxy := &httputil.ReverseProxy{
		Rewrite:  func(r *httputil.ProxyRequest) { r.SetURL(s.processes[s.current.Load()]); r.Out.Host = r.In.Host },
		ErrorLog: log.New(io.Discard, "", 0),
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		isForEvents := strings.HasSuffix(r.URL.Path, "/events")
		if isForEvents {
			s.lastEventID.Store(r.Header.Get("Last-Event-ID"))
		}
		if (isForEvents || r.Method == http.MethodPut) && s.rejectNext.Swap(false) {
			http.Error(w, "no process is ready", http.StatusBadGateway)
			return
		}
		proxy.ServeHTTP(w, r)
	})
}

// switchProcess drops the browser's connections, and sends its next ones to the other process.
func (s *agentService) switchProcess() {
	s.current.Store(1 - s.current.Load())
	s.front.CloseClientConnections()
}

func (s *agentService) serveTool(w http.ResponseWriter, r *http.Request) {
	in, _ := io.ReadAll(r.Body)
	if r.URL.Path != "/draft" {
		fmt.Fprintf(w, "%s(%s)", r.URL.Path[1:], in)
		return
	}
	call := &draftCall{actions: make(chan func(http.ResponseWriter), 10), ended: r.Context().Done()}
	for drafts := s.drafts; ; {
		select {
		case drafts <- call:
			drafts = nil
		case <-call.ended:
			return
		case action, ok := <-call.actions:
			if !ok {
				return
			}
			action(w)
		}
	}
}

func (s *agentService) nextDraft(t *testing.T) *draftCall {
	t.Helper()
	return mongotest.Receive(t, s.drafts, "a call of the model")
}

func (c *draftCall) write(text string) {
	c.actions <- func(w http.ResponseWriter) { io.WriteString(w, text); _ = http.NewResponseController(w).Flush() }
}

func (c *draftCall) finish(text string) { c.write(text); close(c.actions) }

func (c *draftCall) breakOff() {
	c.actions <- func(http.ResponseWriter) { panic(http.ErrAbortHandler) }
}

func (c *draftCall) reject() {
	c.actions <- func(w http.ResponseWriter) { w.WriteHeader(http.StatusBadRequest) }
	close(c.actions)
}

// agentPage is the example's page in a browser.
type agentPage struct{ *browser }

// ask submits the form that the page shows, and waits for the page of the run.
func (p agentPage) ask(question string) {
	p.Eval(fmt.Sprintf("document.querySelector('textarea').value = %q", question))
	p.Click("form button")
}

// press clicks a button that loads no page.
func (p agentPage) press(id string) { run(p.browser, chromedp.Click(chromedp.CSS("#"+id))) }

func (p agentPage) changeBudget(credits string) {
	p.Eval("document.getElementById('credits').select(), document.execCommand('insertText', false, '" + credits + "')")
	p.press("budget button")
}

func (p agentPage) text(id string) string {
	return p.Eval("document.getElementById('" + id + "').innerText")
}

func (p agentPage) await(id, want string) {
	p.t.Helper()
	for deadline := time.Now().Add(mongotest.Timeout); p.text(id) != want; time.Sleep(10 * time.Millisecond) {
		if time.Now().After(deadline) {
			require.Equal(p.t, want, p.text(id), "the page shows:\n%s", p.Eval("document.body.innerText"))
		}
	}
}

// controls returns the labels of the visible buttons and links.
func (p agentPage) controls() string {
	return p.Eval("[...document.querySelectorAll('button, a')].filter(e => e.checkVisibility()).map(e => e.innerText)")
}
