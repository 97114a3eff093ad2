package browser_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"sync"
	"testing"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/log"
	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// browser is one tab of a headless Chromium. An error in any of its methods fails the test.
type browser struct {
	t   *testing.T
	ctx context.Context

	mu       sync.Mutex
	requests []string
	messages []string
}

func findChromium(t *testing.T) string {
	for _, name := range []string{"chromium", "chromium-browser", "google-chrome", "google-chrome-stable"} {
		if path, err := exec.LookPath(name); err == nil {
			return path
		}
	}
	require.NotEqual(t, "true", os.Getenv("CI"), "CI needs Chromium on PATH")
	t.Skip("no Chromium on PATH (apt-get install chromium)")
	return ""
}

func startBrowser(t *testing.T) *browser {
	t.Helper()
	allocator, stop := chromedp.NewExecAllocator(context.Background(), append(chromedp.DefaultExecAllocatorOptions[:],
		chromedp.ExecPath(findChromium(t)), chromedp.StartTimeout(mongotest.Timeout), chromedp.DisableGPU,
		chromedp.Flag("lang", "en"), chromedp.Flag("disable-component-update", true), chromedp.Flag("disable-quic", true),
		chromedp.Flag("host-resolver-rules", "MAP other.example 127.0.0.1 , MAP * ~NOTFOUND , EXCLUDE 127.0.0.1 , EXCLUDE localhost"))...)
	t.Cleanup(stop)
	ctx, _ := chromedp.NewContext(allocator)
	t.Cleanup(func() { _ = chromedp.Cancel(ctx) }) // an orderly exit leaves no temporary files
	b := &browser{t: t, ctx: ctx}
	require.NoError(t, chromedp.Listen(ctx, b.record))
	return b
}

func (b *browser) record(event any) {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch event := event.(type) {
	case *network.EventRequestWillBeSent:
		b.requests = append(b.requests, event.Request.URL)
	case *log.EventEntryAdded:
		b.messages = append(b.messages, event.Entry.Text+" "+event.Entry.URL)
	case *runtime.EventExceptionThrown, *runtime.EventConsoleAPICalled:
		b.messages = append(b.messages, fmt.Sprintf("%+v", event))
	}
}

// Activity returns the URLs that the browser has requested, and its console messages.
func (b *browser) Activity() (requests, messages []string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Clone(b.requests), slices.Clone(b.messages)
}

func run[T any](b *browser, action chromedp.Action[T]) T {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.ctx, mongotest.Timeout)
	defer cancel()
	result, err := chromedp.Run(ctx, action)
	require.NoError(b.t, err)
	return result
}

// Open loads a page.
func (b *browser) Open(url string) { run(b, chromedp.Navigate(url)) }

// Click clicks the first element that matches a CSS selector, and waits for the next page.
func (b *browser) Click(selector string) {
	run(b, chromedp.Func(func(ctx context.Context, _ *chromedp.Target) error {
		_, err := chromedp.RunResponse(ctx, chromedp.Click(chromedp.CSS(selector)))
		return err
	}))
}

// Eval returns the value of a JavaScript expression as text.
func (b *browser) Eval(expression string) string {
	return run(b, chromedp.Evaluate[string]("String("+expression+")"))
}

// SetViewport sets the viewport size in pixels, and the colour scheme.
func (b *browser) SetViewport(width, height int, dark bool) {
	var device []chromedp.EmulateViewportOption
	if width < 600 {
		device = append(device, chromedp.EmulateMobile)
	}
	run(b, chromedp.EmulateViewport(int64(width), int64(height), device...))
	scheme := &emulation.MediaFeature{Name: "prefers-color-scheme", Value: map[bool]string{false: "light", true: "dark"}[dark]}
	_, err := chromedp.Call(b.ctx, emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{Features: []*emulation.MediaFeature{scheme}})
	require.NoError(b.t, err)
}

// Screenshot returns the viewport as a PNG image.
func (b *browser) Screenshot() []byte { return run(b, chromedp.CaptureScreenshot()) }
