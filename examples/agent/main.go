// Agent is an AI-agent service built on package flow. Start any number of copies, with MONGODB_URI
// set unless the server is on localhost. `make demo/agent` does that, and kills them while they work.
//
//	curl -X PUT localhost:8080/runs/1 -d question=why # waits for the result
//	curl -X PUT localhost:8080/runs/1/approve         # or reject; in a second terminal
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

var (
	listen   = flag.String("listen", "127.0.0.1:8080", "`address` of the API, which has no authentication")
	database = flag.String("database", "agent", "database `name`")
	toolsURL = flag.String("tools", "", "`URL` of the tool server; default: simulate the tools")
	lease    = flag.Duration("lease", 0, "time until a crashed process's runs continue; default: 30s")
	day      = flag.Duration("day", 24*time.Hour, "interval of the nightly job")
)

type toolFunc func(ctx context.Context, tool, in string) (string, error)

func register(e *flow.Engine, call toolFunc) *flow.Workflow[string, string] {
	use := func(c *flow.Context, tool, in string) (string, error) {
		return flow.Step(c, tool, func(ctx context.Context) (string, error) { return call(ctx, tool, in) },
			flow.StepOptions{Timeout: time.Minute}) // a failed attempt is retried
	}
	digest := flow.Register(e, "digest", func(c *flow.Context, at time.Time) (string, error) {
		return use(c, "digest", at.Format(time.RFC3339Nano))
	})
	digest.Schedule("nightly", func(last time.Time) time.Time { return last.Truncate(*day).Add(*day) },
		func(at time.Time) time.Time { return at })
	researcher := flow.Register(e, "researcher", func(c *flow.Context, question string) (string, error) {
		pages, err := use(c, "search", question)
		if err != nil {
			return "", err
		}
		return use(c, "summarize", pages)
	})
	return flow.Register(e, "agent", func(c *flow.Context, question string) (string, error) {
		notes, err := flow.RunChild(c, researcher, c.RunID()+"/research", question)
		if err != nil {
			return "", err
		}
		draft, err := use(c, "draft", notes)
		if err != nil {
			return "", err
		}
		switch approved, err := flow.WaitForSignal[bool](c, "approval", 48*time.Hour); {
		case approved:
			return use(c, "publish", draft)
		case err == nil, errors.Is(err, flow.ErrTimeout):
			return use(c, "discard", draft)
		default:
			return "", err
		}
	})
}

// callTool passes the step's idempotency key, so that the tool applies a repeated call only once.
func callTool(ctx context.Context, tool, in string) (string, error) {
	if *toolsURL == "" {
		time.Sleep(2 * time.Second)
		return tool + "(" + in + ")", nil
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, *toolsURL+"/"+tool, strings.NewReader(in))
	if err != nil {
		return "", err
	}
	req.Header.Set("Idempotency-Key", flow.IdempotencyKey(ctx))
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return "", err
	}
	out, err := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("tool %s: %s", tool, resp.Status)
	}
	return string(out), errors.Join(err, resp.Body.Close())
}

// newAPI returns the HTTP front. All requests are idempotent, and any process can answer them.
func newAPI(e *flow.Engine, agent *flow.Workflow[string, string]) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("PUT /runs/{id}", func(w http.ResponseWriter, r *http.Request) {
		var result string
		run, err := agent.Start(r.Context(), r.PathValue("id"), r.FormValue("question"))
		if err == nil {
			result, err = run.Result(r.Context())
		}
		reply(w, result, err)
	})
	for verb, approved := range map[string]bool{"approve": true, "reject": false} {
		mux.HandleFunc("PUT /runs/{id}/"+verb, func(w http.ResponseWriter, r *http.Request) {
			reply(w, "ok", e.Signal(r.Context(), r.PathValue("id"), "approval", approved, verb))
		})
	}
	return mux
}

func reply(w http.ResponseWriter, text string, err error) {
	switch {
	case errors.Is(err, mongostore.ErrInvalid), errors.Is(err, mongostore.ErrNotFound), errors.Is(err, flow.ErrFinished):
		http.Error(w, err.Error(), http.StatusBadRequest)
	case err != nil:
		http.Error(w, err.Error(), http.StatusInternalServerError)
	default:
		fmt.Fprintln(w, text)
	}
}

func main() {
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	uri := cmp.Or(os.Getenv("MONGODB_URI"), "mongodb://localhost:27017")
	store, err := mongostore.Connect(ctx, uri, mongostore.Config{Database: *database, Logger: slog.Default()})
	check(err)
	e, err := flow.New(store, flow.Options{LeaseFor: *lease})
	check(err)
	api := newAPI(e, register(e, callTool))
	listener, err := net.Listen("tcp", *listen)
	check(err)
	fmt.Println("listening on", listener.Addr())
	go func() { check(http.Serve(listener, api)) }()
	check(errors.Join(e.Run(ctx), store.Close(context.Background())))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
