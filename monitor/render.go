package monitor

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"embed"
	"encoding/base64"
	"html/template"
	"net/http"
)

//go:embed pages
var embeddedFiles embed.FS

var templates = template.Must(template.New("").Funcs(template.FuncMap{
	"link": link, "text": escapeLine, "formatCount": formatCount, "escapeFilter": escapeFilter, "formatBytes": formatBytes, "statusClass": statusClass, "assetURL": assetURL,
}).ParseFS(embeddedFiles, "pages/*.html"))

// layout is the root value of every template: the data common to all pages, and the page's own Data.
type layout struct {
	Title      string
	Tabs       []navTab
	Now        timeView
	Search     string // value of the search field
	Executions bool   // Executions and Outbox report which stores are configured
	Outbox     bool
	Actions    bool
	Notice     string // confirmation of the preceding action
	Data       any
}

// navTab is a link in the navigation bar.
type navTab struct {
	Page, Name string
	Current    bool
}

func (m *monitor) navTabs(current string) []navTab {
	tabs := []navTab{{Page: "overview", Name: "Overview"}}
	if m.executions != nil {
		tabs = append(tabs, navTab{Page: "executions", Name: "Executions"}, navTab{Page: "stuck", Name: "Stuck"}, navTab{Page: "dead", Name: "Dead letters"})
	}
	if m.deliveries != nil {
		tabs = append(tabs, navTab{Page: "outbox", Name: "Outbox"})
	}
	for i := range tabs {
		tabs[i].Current = tabs[i].Page == current
	}
	return tabs
}

// contentSecurityPolicy allows only the monitor's own stylesheet, icon and form targets.
const contentSecurityPolicy = "default-src 'none'; style-src 'self'; img-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"

// setHeaders sets the content type and the security headers. The referrer policy is not no-referrer, because
// browsers would then hide the origin of form submissions.
func setHeaders(w http.ResponseWriter, contentType string) {
	h := w.Header()
	h.Set("Content-Type", contentType)
	h.Set("Content-Security-Policy", contentSecurityPolicy)
	h.Set("Referrer-Policy", "same-origin")
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Cache-Control", "no-store")
}

// render buffers the page before sending it, so that a template error cannot produce a partial page.
func (m *monitor) render(w http.ResponseWriter, r *request, name string, v view) {
	var body bytes.Buffer
	err := templates.ExecuteTemplate(&body, name+".html", layout{
		Title: v.title, Tabs: m.navTabs(routes[name].tab), Now: r.viewTime(r.now), Search: r.query.Get("prefix"), Notice: actionNotice(r.query.Get("done")),
		Executions: m.executions != nil, Outbox: m.deliveries != nil, Actions: m.opts.Actions, Data: v.data,
	})
	if err != nil {
		http.Error(w, "Cannot render the page: "+err.Error(), http.StatusInternalServerError)
		return
	}
	setHeaders(w, "text/html; charset=utf-8")
	w.WriteHeader(cmp.Or(v.code, http.StatusOK))
	_, _ = body.WriteTo(w) // fails only if the client has disconnected
}

func (m *monitor) renderError(w http.ResponseWriter, r *request, p *pageError) {
	m.render(w, r, "problem", view{title: p.Title, code: p.Code, data: p})
}

// assetContentTypes lists the embedded files that may be served, with their content types.
var assetContentTypes = map[string]string{"style.css": "text/css; charset=utf-8", "icon.svg": "image/svg+xml"}

// assetURL returns an embedded file's URL, with a content hash so that browsers can cache it forever.
func assetURL(name string) string { return link("", "file", name, "is", assetHash(name)) }

func assetHash(file string) string {
	text, _ := embeddedFiles.ReadFile("pages/" + file) // reading an embedded file cannot fail
	sum := sha256.Sum256(text)
	return base64.RawURLEncoding.EncodeToString(sum[:6])
}

func serveAsset(w http.ResponseWriter, r *request) {
	name := r.query.Get("file")
	if assetContentTypes[name] == "" {
		http.Error(w, "File not found.", http.StatusNotFound)
		return
	}
	setHeaders(w, assetContentTypes[name])
	if r.query.Get("is") == assetHash(name) { // the hash differs if another release rendered the page
		w.Header().Set("Cache-Control", "max-age=31536000, immutable")
	}
	text, _ := embeddedFiles.ReadFile("pages/" + name) // reading an embedded file cannot fail
	_, _ = w.Write(text)                               // fails only if the client has disconnected
}
